package provider

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"spillway.example/go/spillway"
	pb "spillway.example/go/spillwayv1"
)

const (
	forceDestroy = "force_destroy"
	purgesMax    = 3 // if messages keep coming, only stopping their producers helps
)

var errNotEmpty = errors.New("Or set " + forceDestroy + " = true, apply that, and destroy again")

type destinations struct{}

func (destinations) message() proto.Message { return &pb.Destination{} }

func (destinations) identify(id string) (object, error) { return object{"name": id}, nil }

func (destinations) get(ctx context.Context, c *cluster, values object) (*stored, error) {
	response, err := c.admin.GetDestination(ctx, &pb.GetDestinationRequest{Name: textOf(values["name"])})
	return &stored{message: response.GetDestination()}, err
}

func (destinations) create(ctx context.Context, c *cluster, _ object, message proto.Message) (*stored, error) {
	response, err := c.admin.CreateDestination(ctx, &pb.CreateDestinationRequest{Destination: message.(*pb.Destination)})
	return &stored{message: response.GetDestination(), warnings: response.GetWarnings()}, err
}

func (destinations) update(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error) {
	response, err := c.admin.UpdateDestination(ctx, &pb.UpdateDestinationRequest{
		Destination: withMove(message, values), Remove: removedPaths(values),
	})
	return &stored{message: response.GetDestination(), warnings: response.GetWarnings()}, err
}

// withMove returns a copy of a destination that says whether its credentials go along to a new origin.
func withMove(message proto.Message, values object) *pb.Destination {
	destination := proto.Clone(message).(*pb.Destination)
	destination.MoveCredentials = values[moveCredentials] == true
	return destination
}

func (destinations) unchanged(ctx context.Context, c *cluster, _ object, present, inClear proto.Message) (bool, error) {
	response, err := c.admin.ValidateDefinitions(ctx,
		&pb.ValidateDefinitionsRequest{Destinations: []*pb.Destination{inClear.(*pb.Destination)}})
	verdicts := response.GetVerdicts()
	return len(verdicts) == 1 && proto.Equal(verdicts[0].GetHttp(), present.(*pb.Destination).GetHttp()), err
}

func (destinations) try(ctx context.Context, c *cluster, t trial) error {
	_, err := c.judged(ctx, &pb.ValidateDefinitionsRequest{
		Destinations: []*pb.Destination{withMove(t.message, t.values)},
		Remove:       map[string]*pb.RemovedPaths{textOf(t.values["name"]): {Paths: removedPaths(t.values)}},
	})
	return err
}

func (destinations) checkEmpty(ctx context.Context, c *cluster, values object) error {
	return ensureEmpty(ctx, c, textOf(values["name"]), nil, false)
}

func (destinations) remove(ctx context.Context, c *cluster, values object) error {
	name := textOf(values["name"])
	for purges := 0; ; purges++ {
		_, err := c.admin.DeleteDestination(ctx, &pb.DeleteDestinationRequest{Name: name})
		if status.Code(err) != codes.InvalidArgument {
			return err
		}
		if err := checkNoTarget(ctx, c, name); err != nil {
			return err
		}
		if values[forceDestroy] != true {
			if purges > 0 || !hasOnlyLeftovers(ctx, c, name) {
				return notEmpty(err)
			}
			if err := removeAllTenants(ctx, c, name); err != nil {
				return err
			}
			continue
		}
		if purges == purgesMax {
			return fmt.Errorf("%s. New messages keep arriving: stop its producers", refusal(err))
		}
		// Tenants go last. Without their settings, their messages would go to the destination's own URL.
		if _, err := c.admin.PurgeMessages(ctx, &pb.PurgeMessagesRequest{Destination: name, WholeDestination: true}); err != nil {
			return err
		}
		if _, err := c.admin.PurgeDeadLetters(ctx, &pb.PurgeDeadLettersRequest{Destination: name, WholeDestination: true}); err != nil {
			return err
		}
		if err := removeAllTenants(ctx, c, name); err != nil {
			return err
		}
	}
}

func refusal(err error) string {
	return strings.TrimPrefix(status.Convert(err).Message(), spillway.Field(err)+": ")
}

func notEmpty(err error) error {
	return fmt.Errorf("%s. %w", refusal(err), errNotEmpty)
}
