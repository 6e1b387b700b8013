package provider

import (
	"context"
	"fmt"
	"math/big"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "spillway.example/go/spillwayv1"
)

const expireTime = "expire_time"

type tokens struct{}

// tokenList has all tokens by id. Nodes can only list them, so that is done once for all resources. Terraform starts the provider anew
// for each plan and each apply.
type tokenList struct {
	sync.Mutex
	byID map[string]*pb.Token
}

func (tokens) message() proto.Message { return &pb.CreateTokenRequest{} }

func (tokens) identify(id string) (object, error) { return object{"id": id}, nil }

func (tokens) get(ctx context.Context, c *cluster, values object) (*stored, error) {
	c.tokens.Lock()
	defer c.tokens.Unlock()
	for request, found := (&pb.ListTokensRequest{PageSize: pageSize}), (map[string]*pb.Token{}); c.tokens.byID == nil; {
		page, err := c.admin.ListTokens(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, token := range page.GetTokens() {
			found[token.GetTokenId()] = token
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			c.tokens.byID = found
		}
	}
	token := c.tokens.byID[textOf(values["id"])]
	if token == nil {
		return nil, status.Error(codes.NotFound, "the token does not exist")
	}
	return storedToken(token), nil
}

func (tokens) create(ctx context.Context, c *cluster, _ object, message proto.Message) (*stored, error) {
	response, err := c.admin.CreateToken(ctx, message.(*pb.CreateTokenRequest))
	if err != nil {
		return nil, err
	}
	made := storedToken(response.GetToken())
	made.beside["secret"] = response.GetSecret()
	return made, nil
}

// update has nothing to store: only a spelling has changed, as any other change replaces the token.
func (tokens) update(_ context.Context, _ *cluster, _ object, message proto.Message) (*stored, error) {
	return &stored{message: message}, nil
}

func (tokens) remove(ctx context.Context, c *cluster, values object) error {
	_, err := c.admin.RevokeToken(ctx, &pb.RevokeTokenRequest{TokenId: textOf(values["id"])})
	return err
}

// tokenBounds has the limits of nodes. They have no call that only tries a token, and a replacement revokes the old one first.
type tokenBounds struct {
	Scopes, NameBytes int
	TTL               [2]int64 // least and most, in milliseconds
	Limits            map[string]uint64
}

// validateToken reports what a node would refuse, as parse_token in services/admin/tokens.py does.
func validateToken(config object, diags *diag.Diagnostics) {
	bounds := generated.TokenBounds
	refuse := func(at path.Path, format string, values ...any) {
		addError(at, "Invalid value", fmt.Sprintf(format, values...), diags)
	}
	checkName := func(at path.Path, value any) {
		if text := textOf(value); len(text) > bounds.NameBytes || strings.ContainsFunc(text, unicode.IsControl) {
			refuse(at, "must have at most %d bytes, and no control characters", bounds.NameBytes)
		}
	}
	checkName(path.Root("name"), config["name"])
	scopes, ok := config["scopes"].([]any)
	if ok && (len(scopes) == 0 || len(scopes) > bounds.Scopes) {
		refuse(path.Root("scopes"), "has %d entries; it must have 1 to %d", len(scopes), bounds.Scopes)
	}
	for i, one := range scopes {
		scope, at := objectOf(one), path.Root("scopes").AtListIndex(i)
		checkName(at.AtName("destinations"), scope["destinations"])
		checkName(at.AtName("tenants"), scope["tenants"])
		if tenants, ok := scope["tenants"].(string); ok && tenants != "*" && strings.EqualFold(textOf(scope["action"]), "lease") {
			refuse(at.AtName("tenants"), "is set in a lease scope: a consumer gets messages of all tenants of a destination; leave it unset")
		}
	}
	if ttl, err := parseDuration(textOf(config["ttl"])); err == nil && (ttl.Milliseconds() < bounds.TTL[0] || ttl.Milliseconds() > bounds.TTL[1]) {
		refuse(path.Root("ttl"), "must be %s to %s", spelled(bounds.TTL[0], durationUnits), spelled(bounds.TTL[1], durationUnits))
	}
	for name, most := range bounds.Limits {
		value := objectOf(config["limits"])[name]
		amount, _ := parseSize(textOf(value))
		if number, ok := value.(*big.Float); ok {
			amount, _ = number.Uint64()
		}
		if amount > most {
			refuse(path.Root("limits").AtName(name), "must be at most %d", most)
		}
	}
}

// storedToken returns a token as the request that makes it.
func storedToken(token *pb.Token) *stored {
	request := &pb.CreateTokenRequest{Name: token.GetName(), Scopes: token.GetScopes(), Limits: token.GetLimits()}
	beside := object{"id": token.GetTokenId()}
	if end := token.GetExpireTime(); end != nil {
		request.Ttl = durationpb.New(end.AsTime().Sub(token.GetCreateTime().AsTime()))
		beside[expireTime] = end.AsTime().Format(time.RFC3339)
	}
	return &stored{message: request, beside: beside}
}

func expired(state object) bool {
	end, err := time.Parse(time.RFC3339, textOf(state[expireTime]))
	return err == nil && end.Before(time.Now())
}
