package spillway

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "spillway.example/go/spillwayv1"
)

// versionCheck refuses the calls of one connection if its node is so old that it would ignore fields in silence.
//
// A node gives its version in the topology, and joins no cluster with a node that is too old. So one such response
// settles the question for the client's life. The oldest supported release does not give its version yet. It is
// recognized by ListSources, which it was the first to know: any token can tell an unknown call from a refused one.
type versionCheck struct {
	allPass *atomic.Bool // shared by all connections of a client
	passed  atomic.Bool
}

// probing marks the context of the check's own calls.
type probing struct{}

func (v *versionCheck) options() []grpc.DialOption {
	unary := func(ctx context.Context, method string, request, response any, to *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if err := v.require(ctx, method, to); err != nil {
			return err
		}
		err := invoke(ctx, method, request, response, to, options...)
		if told, ok := response.(*pb.GetTopologyResponse); ok && told.GetTopology().GetVersion() != "" {
			v.allPass.Store(true)
		}
		return err
	}
	stream := func(ctx context.Context, kind *grpc.StreamDesc, to *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		if err := v.require(ctx, method, to); err != nil {
			return nil, err
		}
		return open(ctx, kind, to, method, options...)
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

// require returns ErrNodeTooOld, or a status if the node does not respond. It lets the calls of ClusterService pass, as
// operators need them to upgrade old nodes.
func (v *versionCheck) require(ctx context.Context, method string, to *grpc.ClientConn) error {
	if v.allPass.Load() || v.passed.Load() || ctx.Value(probing{}) != nil ||
		strings.HasPrefix(method, "/"+pb.ClusterService_ServiceDesc.ServiceName+"/") {
		return nil
	}
	ctx, cancel := context.WithCancelCause(context.WithValue(ctx, probing{}, true))
	defer cancel(nil)
	defer time.AfterFunc(probeTimeout, func() { cancel(errSilent) }).Stop()

	// This comes first, because a refused ListSources would show in the node's audit log.
	_, err := pb.NewClusterServiceClient(to).GetTopology(ctx, &pb.GetTopologyRequest{})
	switch {
	case isUnanswered(err):
		return because(ctx, err)
	case v.allPass.Load(), status.Code(err) == codes.Unauthenticated: // then the caller's own call is refused, too
		return nil
	}

	_, err = pb.NewAdminServiceClient(to).ListSources(ctx, &pb.ListSourcesRequest{})
	switch {
	case isUnanswered(err):
		return because(ctx, err)
	case status.Code(err) == codes.Unimplemented:
		return fmt.Errorf("%w (%s)", ErrNodeTooOld, strings.TrimPrefix(to.Target(), "passthrough:///"))
	}
	v.passed.Store(true)
	return nil
}

// isUnanswered says whether a call may not have reached a node, and so says nothing about it.
func isUnanswered(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Canceled
}
