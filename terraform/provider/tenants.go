package provider

import (
	"context"
	"fmt"
	"net/url"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "spillway.example/go/spillwayv1"
)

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
	if err := ensureEmpty(ctx, c, destination, name, values[forceDestroy] == true); err != nil && status.Code(err) != codes.NotFound {
		return err
	}
	_, err := c.admin.DeleteTenants(ctx, &pb.DeleteTenantsRequest{Destination: destination, Tenants: []string{name}})
	return err
}

// ensureEmpty fails if a tenant has messages or dead letters, or purges them. Without its settings, they would go to the destination's
// own URL.
func ensureEmpty(ctx context.Context, c *cluster, destination, name string, purge bool) error {
	waiting, err := c.admin.PurgeMessages(ctx, &pb.PurgeMessagesRequest{Destination: destination, Tenant: &name, ValidateOnly: !purge})
	if err != nil {
		return err
	}
	dead, err := c.admin.PurgeDeadLetters(ctx, &pb.PurgeDeadLettersRequest{Destination: destination, Tenant: &name, ValidateOnly: !purge})
	if err != nil || purge || waiting.GetMessages()+dead.GetDeadLetters() == 0 {
		return err
	}
	return notEmpty(fmt.Errorf("%q has %d messages and %d dead letters in %q; purge them first",
		name, waiting.GetMessages(), dead.GetDeadLetters(), destination))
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
			if _, err := c.admin.DeleteTenants(ctx, &pb.DeleteTenantsRequest{Destination: destination, Tenants: names}); err != nil {
				return err
			}
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			return nil
		}
	}
}
