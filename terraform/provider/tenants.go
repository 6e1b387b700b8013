package provider

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/url"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"spillway.example/go/spillway"
	pb "spillway.example/go/spillwayv1"
)

var endpointNumber = regexp.MustCompile(`#\d+$`)

type tenants struct{}

func (tenants) message() proto.Message { return &pb.Tenant{} }

func (tenants) identify(id string) (object, error) {
	escaped, name, ok := strings.Cut(id, "/")
	destination, err := url.PathUnescape(escaped)
	if !ok || err != nil {
		return nil, fmt.Errorf("%q is not DESTINATION/TENANT, with %%2F for a slash and %%25 for a percent sign in the destination", id)
	}
	return object{"destination": destination, "name": name}, nil
}

func (tenants) get(ctx context.Context, c *cluster, values object) (*stored, error) {
	request := &pb.GetTenantRequest{Destination: textOf(values["destination"]), Tenant: textOf(values["name"])}
	response, err := c.admin.GetTenant(ctx, request)
	if err == nil && response.GetTenant() == nil {
		err = status.Errorf(codes.NotFound, "%q has no settings in %q", request.Tenant, request.Destination)
	}
	return &stored{message: response.GetTenant()}, err
}

// create looks first, since nodes have no call that only creates a tenant.
func (t tenants) create(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error) {
	switch _, err := t.get(ctx, c, values); status.Code(err) {
	case codes.NotFound:
		return t.update(ctx, c, values, message)
	case codes.OK:
		return nil, status.Errorf(codes.AlreadyExists, "%q already has settings in %q", values["name"], values["destination"])
	default:
		return nil, err
	}
}

func (t tenants) update(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error) {
	change, err := replaceTenant(ctx, c, values, message, false)
	if err != nil {
		return nil, err
	}
	made := &stored{message: message}
	if !known(values) {
		// The change is made, so it must reach the state even if this fails. The next refresh then brings the outputs.
		if found, err := t.get(ctx, c, values); err == nil {
			made = found
		}
	}
	made.warnings = change.GetWarnings()
	return made, nil
}

func (tenants) unchanged(ctx context.Context, c *cluster, values object, _, inClear proto.Message) (bool, error) {
	change, err := replaceTenant(ctx, c, values, inClear, true)
	if code := status.Code(err); code == codes.InvalidArgument || code == codes.Aborted {
		return false, nil
	}
	return err == nil && len(change.GetDifferences()) == 0, err
}

// try asks about the tenant itself, unless the plan changes what the verdict depends on.
func (tenants) try(ctx context.Context, c *cluster, t trial) error {
	it, unsettled := subjectOf(t.values), false
	c.outlook.locked(func() {
		_, unsettled = c.outlook.changes[subject{name: it.name}]
		for name := range objectOf(t.values["subscriptions"]) {
			target := subject{name: name}
			if number := endpointNumber.FindString(name); number != "" { // a further endpoint needs its URL first
				target.name = strings.TrimSuffix(name, number)
				_, changes := c.outlook.changes[subject{target.name, it.tenant + number, true}]
				unsettled = unsettled || changes
			}
			_, changes := c.outlook.changes[target]
			unsettled = unsettled || changes
		}
	})
	if !unsettled {
		change, err := replaceTenant(ctx, c, t.values, t.message, true)
		if backlog := change.GetBacklog(); backlog.GetRemovedMax() > 0 {
			t.warn("This change deletes waiting events", fmt.Sprintf("It deletes up to %d of the tenant's %d waiting events. To keep "+
				"them, wait until they are delivered, or first make the same change of `events` or `filter` with "+
				"`spillway tenant apply --later-events-only`.", backlog.GetRemovedMax(), backlog.GetWaiting()))
		}
		switch status.Code(err) {
		case codes.InvalidArgument:
			return &refused{spillway.Field(err), refusal(err)}
		case codes.NotFound:
			t.warn(missingSummary, refusal(err)+missingRemedy)
		case codes.Aborted: // it has just changed
		default:
			return err
		}
	}
	return tryParts(ctx, c, it.name, t.fresh.(*pb.Tenant))
}

// tryParts tries what does not depend on a tenant's destination. Nodes check that alike in destinations and routes, which need not exist.
func tryParts(ctx context.Context, c *cluster, place string, tenant *pb.Tenant) error {
	holder := &pb.Destination{Name: place + "/" + rand.Text()}
	fields := map[string]string{`destination.policy.tenants["it"]`: "tenants[0].policy", "destination.http.": "tenants[0].http."}
	if tenant.Policy != nil {
		holder.Policy = &pb.DeliveryPolicy{Tenants: map[string]*pb.TenantPolicy{"it": tenant.Policy}}
	}
	if tenant.Http != nil && !isSealed(tenant.Http.String()) { // sealed text is valid only for its own tenant
		holder.Http = &pb.HttpTarget{UrlPerTenant: tenant.Http.Url == ""}
		target := holder.Http.ProtoReflect()
		for field, value := range proto.Clone(tenant.Http).ProtoReflect().Range {
			if same := target.Descriptor().Fields().ByName(field.Name()); same != nil {
				target.Set(same, value)
			}
		}
		switch scheme, _, _ := strings.Cut(strings.ToLower(holder.Http.Url), "://"); scheme {
		case "postgresql", "postgres", "s3", "dir", "glue":
			// Only a warehouse's tenants can have such a URL, so it is checked once the destination exists.
			holder.Http.Url, holder.Http.UrlPerTenant = "", true
		}
		holder.Http.Aws = nil // what is cleared here needs the destination's URL, batch or body
		if mapping := holder.Http.Mapping; mapping != nil {
			if mapping.Action = ""; mapping.Body == "" {
				mapping.Format = ""
			}
		}
	}
	request, filters := &pb.ValidateDefinitionsRequest{Destinations: []*pb.Destination{holder}}, []string{}
	addFilter := func(field, filter string) {
		if filter != "" {
			filters, request.Routes = append(filters, field), append(request.Routes, &pb.Route{
				Source: fmt.Sprint(holder.Name, len(filters)), Targets: []*pb.RouteTarget{{Destination: holder.Name, Filter: filter}}})
		}
	}
	addFilter("tenants[0].filter", tenant.Filter)
	for name, one := range tenant.Subscriptions {
		addFilter("tenants[0].subscriptions["+toJSON(name)+"].filter", one.Filter)
	}
	if holder.Policy == nil && holder.Http == nil && len(filters) == 0 {
		return nil
	}
	position, err := c.judged(ctx, request)
	verdict, ok := err.(*refused)
	if !ok {
		return err
	}
	if position > 0 {
		fields = map[string]string{"route.targets[0].filter": filters[position-1]}
	}
	for theirs, own := range fields {
		if rest, ok := strings.CutPrefix(verdict.field, theirs); ok {
			return &refused{own + rest, verdict.text}
		}
	}
	return nil
}

func (t tenants) checkEmpty(ctx context.Context, c *cluster, values object) error {
	name := textOf(values["name"])
	found, err := t.get(ctx, c, values)
	if err != nil {
		return err
	}
	if http := found.message.(*pb.Tenant).GetHttp(); len(http.GetDropFields())+len(http.GetHashFields()) > 0 {
		return hasFieldRules(name)
	}
	return ensureEmpty(ctx, c, textOf(values["destination"]), &name, false)
}

func hasFieldRules(tenant string) error {
	return notEmpty(fmt.Errorf("%q has field rules, and without them its events can be delivered with the hidden fields; "+
		"stop its events, and remove the rules first", tenant))
}

// replaceTenant patches all fields, as UpdateTenants would ignore the etag.
func replaceTenant(ctx context.Context, c *cluster, values object, message proto.Message, validateOnly bool) (*pb.TenantChange, error) {
	response, err := c.admin.PatchTenants(ctx, &pb.PatchTenantsRequest{Destination: textOf(values["destination"]),
		Tenants: []*pb.Tenant{message.(*pb.Tenant)}, UpdateMask: []string{"*"}, ValidateOnly: validateOnly})
	if err != nil {
		return nil, err
	}
	return response.GetChanges()[0], nil
}

func (tenants) remove(ctx context.Context, c *cluster, values object) error {
	destination, name := textOf(values["destination"]), textOf(values["name"])
	// NotFound is for the source of a route, which has no messages.
	if err := ensureEmpty(ctx, c, destination, &name, values[forceDestroy] == true); err != nil && status.Code(err) != codes.NotFound {
		return err
	}
	_, err := c.admin.DeleteTenants(ctx, &pb.DeleteTenantsRequest{Destination: destination, Tenants: []string{name},
		DeleteFieldRules: values[forceDestroy] == true})
	if spillway.Field(err) == "delete_field_rules" {
		return hasFieldRules(name)
	}
	return err
}

// ensureEmpty fails if a tenant has messages or dead letters, or purges them. Without its settings, they would go to the destination's
// own URL. Nil stands for all tenants.
func ensureEmpty(ctx context.Context, c *cluster, destination string, tenant *string, purge bool) error {
	waiting, err := c.admin.PurgeMessages(ctx, &pb.PurgeMessagesRequest{
		Destination: destination, Tenant: tenant, WholeTenant: tenant != nil, WholeDestination: tenant == nil, ValidateOnly: !purge,
	})
	if err != nil {
		return err
	}
	dead, err := c.admin.PurgeDeadLetters(ctx, &pb.PurgeDeadLettersRequest{
		Destination: destination, Tenant: tenant, WholeTenant: tenant != nil, WholeDestination: tenant == nil, ValidateOnly: !purge,
	})
	if err != nil || purge || waiting.GetMessages()+dead.GetDeadLetters() == 0 {
		return err
	}
	counts := fmt.Sprintf("%d messages and %d dead letters", waiting.GetMessages(), dead.GetDeadLetters())
	if tenant == nil {
		return notEmpty(fmt.Errorf("%q has %s; purge them first", destination, counts))
	}
	return notEmpty(fmt.Errorf("%q has %s in %q; purge them first", *tenant, counts, destination))
}

// removeAllTenants removes the settings of all tenants of a destination or route.
func removeAllTenants(ctx context.Context, c *cluster, destination string) error {
	request := &pb.ListTenantsRequest{Destination: destination, PageSize: pageSize}
	for {
		page, err := c.admin.ListTenants(ctx, request)
		if err != nil {
			return err
		}
		var names []string
		for _, tenant := range page.GetTenants() {
			names = append(names, tenant.GetName())
		}
		if names != nil {
			deletion := &pb.DeleteTenantsRequest{Destination: destination, Tenants: names, DeleteFieldRules: true}
			if _, err := c.admin.DeleteTenants(ctx, deletion); err != nil {
				return err
			}
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			return nil
		}
	}
}
