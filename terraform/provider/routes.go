package provider

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "spillway.example/go/spillwayv1"
)

type routes struct{}

func (routes) message() proto.Message { return &pb.Route{} }

func (routes) identify(id string) (object, error) { return object{"source": id}, nil }

func (routes) get(ctx context.Context, c *cluster, values object) (*stored, error) {
	response, err := c.admin.GetRoute(ctx, &pb.GetRouteRequest{Source: textOf(values["source"])})
	return &stored{message: response.GetRoute()}, err
}

func (routes) create(ctx context.Context, c *cluster, _ object, message proto.Message) (*stored, error) {
	response, err := c.admin.CreateRoute(ctx, &pb.CreateRouteRequest{Route: message.(*pb.Route)})
	return &stored{message: response.GetRoute()}, err
}

func (routes) update(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error) {
	response, err := c.admin.UpdateRoute(ctx, &pb.UpdateRouteRequest{Route: message.(*pb.Route), Remove: removedPaths(values)})
	return &stored{message: response.GetRoute()}, err
}

// try sends the route after those that it leads to and that the plan changes. Empty destinations stand for what does not exist yet.
func (routes) try(ctx context.Context, c *cluster, t trial) error {
	route, request := t.message.(*pb.Route), &pb.ValidateDefinitionsRequest{}
	request.Remove = map[string]*pb.RemovedPaths{route.GetSource(): {Paths: removedPaths(t.values)}}
	seen := map[string]bool{route.GetSource(): true}
	var add func(*pb.Route)
	add = func(one *pb.Route) {
		for _, target := range one.GetTargets() {
			name := target.GetDestination()
			if seen[name] {
				continue
			}
			if seen[name] = true; c.outlook.routes[name] != nil {
				request.Remove[name] = &pb.RemovedPaths{Paths: []string{"targets"}} // its own plan has checked that
				add(c.outlook.routes[name])
			} else if c.outlook.changes[subject{name: name}] {
				request.Destinations = append(request.Destinations, &pb.Destination{Name: name})
			}
		}
		request.Routes = append(request.Routes, one)
	}
	c.outlook.locked(func() { add(route) })
	for {
		position, err := c.judged(ctx, request)
		verdict, ok := err.(*refused)
		if !ok {
			c.outlook.locked(func() { c.outlook.routes[route.GetSource()] = route })
			return err
		}
		var target int
		position -= len(request.Destinations)
		own := position == len(request.Routes)-1
		if _, err := fmt.Sscanf(verdict.field, "route.targets[%d].destination", &target); err == nil && position >= 0 &&
			strings.HasSuffix(verdict.text, "create it first") {
			request.Destinations = append(request.Destinations, &pb.Destination{Name: request.Routes[position].Targets[target].Destination})
			if own {
				t.warn(missingSummary, verdict.text+missingRemedy)
			}
		} else if own {
			return verdict
		} else {
			return nil // the plan of that other resource tells
		}
	}
}

func (routes) remove(ctx context.Context, c *cluster, values object) error {
	request := &pb.DeleteRouteRequest{Source: textOf(values["source"])}
	_, err := c.admin.DeleteRoute(ctx, request)
	if status.Code(err) != codes.InvalidArgument {
		return err
	}
	if err := checkNoTarget(ctx, c, request.Source); err != nil {
		return err
	}
	if values[forceDestroy] != true {
		return notEmpty(err)
	}
	if err := removeAllTenants(ctx, c, request.Source); err != nil {
		return err
	}
	_, err = c.admin.DeleteRoute(ctx, request)
	return err
}

// checkNoTarget fails if a route leads to a name. Nodes say so only once it is empty, and nothing may be purged for a destroy that fails.
func checkNoTarget(ctx context.Context, c *cluster, name string) error {
	request := &pb.ListRoutesRequest{PageSize: pageSize}
	for {
		page, err := c.admin.ListRoutes(ctx, request)
		if err != nil {
			return err
		}
		for _, route := range page.GetRoutes() {
			for _, target := range route.GetTargets() {
				if target.GetDestination() == name {
					return fmt.Errorf("%q is a target of the route %q. Remove it from the route in a separate apply, or give it "+
						"lifecycle { create_before_destroy = true }, so that Terraform changes the route first", name, route.GetSource())
				}
			}
		}
		if request.PageToken = page.GetNextPageToken(); request.PageToken == "" {
			return nil
		}
	}
}
