package provider

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "spillway.example/go/spillwayv1"
)

// Credentials belong to the origin of a URL, which is its scheme, host and port. Nodes send a new origin what a request supplies, and an
// update starts from what is stored. So the provider takes the stored credentials out, unless `move_credentials` is set. It cannot tell
// whether those of the configuration are new, so it wants a new secrets_version before it sends them to another origin.
const moveCredentials = "move_credentials"

// net/url would refuse the sealed parts of a URL.
var schemeAndHost = regexp.MustCompile(`^(\w+)://(?:[^/?#]*@)?([^/?#]*)`)

var defaultPorts = map[string]string{"http": ":80", "https": ":443", "postgresql": ":5432"}

// originOf returns an origin in one spelling, or "". It follows contract/http/origins.py.
func originOf(url string) string {
	parts := schemeAndHost.FindStringSubmatch(strings.ToLower(url))
	if parts == nil {
		return ""
	}
	if parts[1] == "postgres" {
		parts[1] = "postgresql"
	}
	return parts[1] + "://" + strings.TrimSuffix(parts[2], defaultPorts[parts[1]])
}

// leavesOrigin says whether a change of a URL gives it another origin. Credentials that are given before any URL belong to the first.
func leavesOrigin(before, after string) bool {
	return originOf(before) != "" && originOf(before) != originOf(after)
}

// leavesCredentials says whether a destination's configuration lets its credentials stay behind at the old origin.
func leavesCredentials(config object) bool {
	return slices.Contains(removedPaths(config), "credentials")
}

// withoutLeftCredentials returns a prior state without the secrets and the grant that a new URL does not get, so that a plan shows that.
func (a *attribute) withoutLeftCredentials(config, prior object) object {
	url := textOf(lookUp(config, "http.url"))
	if url == "" || !leavesOrigin(textOf(lookUp(prior, "http.url")), url) || config[moveCredentials] != nil && config[moveCredentials] != false ||
		!subjectOf(prior).isTenant && !leavesCredentials(config) {
		return prior
	}
	found, http := maps.Clone(prior), maps.Clone(objectOf(prior["http"]))
	delete(http, "inherits_credentials")
	found["http"] = http
	found[secretNames] = slices.DeleteFunc(slices.Clone(listOf(prior[secretNames])), func(name any) bool {
		// Nodes replace the signing secrets.
		return slices.ContainsFunc(a.credentials(), func(one *attribute) bool { return one.owns(textOf(name)) && !one.MadeByNodes })
	})
	return found
}

// credentials returns the attributes of a resource that belong to an origin.
func (a *attribute) credentials() []*attribute {
	return slices.DeleteFunc(slices.Clone(a.child("http").Attributes), func(one *attribute) bool { return !one.Credential })
}

// An httpSettings is the `http` of a destination or of a tenant.
type httpSettings interface {
	GetUrl() string
	GetOauth2() *pb.OAuth2
	GetValues() map[string]string
}

// originBound returns the credentials that a change of a destination or tenant would send to another origin. `shared` applies where a
// tenant has no URL or value, and is nil for a destination.
func (a *attribute) originBound(before, after httpSettings, shared *pb.HttpTarget, policy *pb.DeliveryPolicy) []*attribute {
	oldTokenURL, newTokenURL := before.GetOauth2().GetTokenUrl(), after.GetOauth2().GetTokenUrl()
	switch {
	case leavesOrigin(cmp.Or(before.GetUrl(), shared.GetUrl()), cmp.Or(after.GetUrl(), shared.GetUrl())),
		leavesHost(before, after, shared, policy):
		return a.credentials()
	case newTokenURL != "" && leavesOrigin(oldTokenURL, newTokenURL):
		return []*attribute{a.child("http").child("oauth2")}
	}
	return nil
}

// checkRenewed returns *refused if the configuration has secrets among some credentials that it has not declared to be new.
func (a *attribute) checkRenewed(credentials []*attribute, config, prior, plan object) error {
	var old []string
	for _, secret := range a.secrets() {
		for name := range secret.names(lookUp(config, secret.path)) {
			isAmong := slices.ContainsFunc(credentials, func(one *attribute) bool { return one.owns(name) })
			if isAmong && slices.Contains(listOf(prior[secretNames]), any(name)) {
				old = append(old, name)
			}
		}
	}
	if old == nil || !equal(prior[secretsVersion], plan[secretsVersion]) { // another recipe does not renew the file's own secrets
		return nil
	}
	slices.Sort(old)
	return &refused{"http", fmt.Sprintf("another origin would get the secrets that were given for the old one (%s). Give those for the new "+
		"receiver and raise %s, or take them out. If the same receiver has moved, set %s = true",
		strings.Join(old, ", "), secretsVersion, moveCredentials)}
}

// checkCustomersURL returns *refused if an update would send configured secrets to a URL that the customer chose. An update starts from
// what is stored, so nodes cannot tell that the configuration does not know this URL.
func (a *attribute) checkCustomersURL(base *pb.Tenant, config, prior, plan object) error {
	hasURL := lookUp(config, "http.url") != nil || lookUp(config, "http.url_wo") != nil
	if hasURL || config[moveCredentials] == true || !slices.Contains(base.GetHttp().GetSetByCustomer(), "url") {
		return nil
	}
	var sent []string
	for _, secret := range a.secrets() {
		for name := range secret.names(lookUp(config, secret.path)) {
			if !secret.MadeByNodes && (rotates(prior, plan) || !slices.Contains(listOf(prior[secretNames]), any(name))) {
				sent = append(sent, name)
			}
		}
	}
	if sent == nil {
		return nil
	}
	slices.Sort(sent)
	return &refused{"http", fmt.Sprintf("%s would be sent to %s, which the customer chose. Take that out of the configuration, or set %s = "+
		"true if it is meant for this receiver", strings.Join(sent, ", "), originOf(base.GetHttp().GetUrl()), moveCredentials)}
}

// withoutOldCredentials returns the update of a tenant's `http`. That is `message`, unless stored credentials would reach another origin.
func (r *managed) withoutOldCredentials(ctx context.Context, base *pb.Tenant, message proto.Message, config, prior, plan object) (proto.Message, error) {
	if base.GetHttp() == nil {
		return message, nil
	}
	destination, err := destinationOf(ctx, r.cluster, textOf(prior["destination"]))
	if err != nil {
		return nil, err
	}
	shared := destination.GetHttp()
	left := r.schema.originBound(base.GetHttp(), message.(*pb.Tenant).GetHttp(), shared, destination.GetPolicy())
	if r.schema.isLeftBehind(base, shared) && left == nil {
		if left = r.schema.credentials(); !rotates(prior, plan) {
			return nil, &refused{"http", fmt.Sprintf("the tenant's credentials were given for an earlier URL of the destination. Give those "+
				"for the new one and raise %s. If they are still right, set %s = true", secretsVersion, moveCredentials)}
		}
	}
	if err := r.schema.checkRenewed(left, config, prior, plan); left == nil || err != nil {
		return message, err
	}
	bare := proto.Clone(base).(*pb.Tenant)
	bare.Http.InheritsCredentials = false // nodes keep the grant unless the URL has another origin
	for _, credential := range left {
		credential.clear(bare.Http.ProtoReflect())
	}
	return r.schema.request(bare, config, prior, plan)
}

// isLeftBehind says whether a tenant's credentials were given for an origin that its destination has left since.
func (a *attribute) isLeftBehind(tenant *pb.Tenant, shared *pb.HttpTarget) bool {
	http := tenant.GetHttp()
	borrowsClient := http.GetOauth2() != nil && http.GetOauth2().GetTokenUrl() == ""
	return http.GetCredentialsGeneration() != shared.GetCredentialsGeneration() && (http.GetUrl() == "" || borrowsClient) &&
		slices.ContainsFunc(a.credentials(), func(one *attribute) bool {
			return one.Attributes == nil && one.get(http.ProtoReflect()) != nil || one.Attributes != nil && one.has(http.ProtoReflect())
		})
}

// destinationOf returns a tenant's destination, or nil if that is a route.
func destinationOf(ctx context.Context, c *cluster, name string) (*pb.Destination, error) {
	response, err := c.admin.GetDestination(ctx, &pb.GetDestinationRequest{Name: name})
	if status.Code(err) == codes.NotFound {
		return nil, nil
	}
	return response.GetDestination(), err
}
