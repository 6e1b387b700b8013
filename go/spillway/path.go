package spillway

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "spillway.example/go/spillwayv1"
)

const (
	pauseMin, pauseMax = 50 * time.Millisecond, 2 * time.Second
	probeTimeout       = 5 * time.Second
	patience           = 5 * time.Minute // for an overloaded node that responds to probes; a retry would add to its load
)

var errSilent = status.Error(codes.Unavailable, "the node does not respond")

// path leads to one node at a time. After a failure it makes a new connection to the next address, even if that is the
// same one, because a load balancer may then choose another node.
type path struct {
	client  *Client
	mu      sync.Mutex
	next    int
	current *link
	closed  bool
	spreads bool
}

// link is a connection. It closes when its path has moved on, and its last call has ended.
type link struct {
	*grpc.ClientConn
	address string
	users   int
}

func (c *Client) newPath() *path { return &path{client: c, next: rand.IntN(len(c.addresses))} }

// newStreamPath returns a path that may lead to any process of the cluster.
func (c *Client) newStreamPath() *path {
	p := c.newPath()
	p.spreads = true
	return p
}

func (c *Client) dial(address string) (*link, error) {
	check := &versionCheck{allPass: &c.allNodesPass}
	// gRPC's own resolver would keep the old address of a restarted pod for 30 s.
	connection, err := grpc.NewClient("passthrough:///"+address, slices.Concat(check.options(), c.options)...)
	if err != nil {
		return nil, invalid("DialOptions", "%v", err)
	}
	return &link{ClientConn: connection, address: address}, nil
}

func (p *path) acquire() (*link, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, ErrClosed
	}
	if p.current == nil {
		address := p.client.addresses[p.next%len(p.client.addresses)]
		p.next++
		l, err := p.client.dial(address)
		if err != nil {
			return nil, err
		}
		if p.spreads {
			l = p.client.spread(l)
		}
		p.current = l
	}
	p.current.users++
	return p.current, nil
}

func (p *path) release(l *link, failed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if failed && p.current == l {
		p.current = nil
	}
	if l.users--; l.users == 0 && p.current != l {
		l.Close()
	}
}

func (p *path) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current != nil && p.current.users == 0 {
		p.current.Close()
	}
	p.current, p.closed = nil, true
}

func (l *link) topology(ctx context.Context) (*pb.Topology, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	response, err := pb.NewClusterServiceClient(l).GetTopology(ctx, &pb.GetTopologyRequest{})
	return response.GetTopology(), err
}

// watch cancels a call if its node hangs. Call the result when the call has ended.
func (l *link) watch(ctx context.Context, cancel context.CancelCauseFunc) (stop func()) {
	ctx, ended := context.WithCancel(ctx)
	timer := time.AfterFunc(probeTimeout, func() {
		for began := time.Now(); time.Since(began) < patience; sleep(ctx, probeTimeout) {
			if _, err := l.topology(ctx); ctx.Err() != nil {
				return
			} else if code := status.Code(err); code == codes.DeadlineExceeded || code == codes.Unavailable {
				break
			}
		}
		cancel(errSilent)
	})
	return func() {
		timer.Stop()
		ended()
	}
}

// because replaces gRPC's "context canceled" by the reason for it.
func because(ctx context.Context, err error) error {
	if err != nil && ctx.Err() != nil && context.Cause(ctx) != ctx.Err() {
		return context.Cause(ctx)
	}
	return err
}

// isFinal says whether a call that began with this token would fail on every node.
func (c *Client) isFinal(err error, token string) bool {
	switch status.Code(err) {
	case codes.InvalidArgument, codes.PermissionDenied:
		return true
	case codes.Unauthenticated:
		return c.token.value() == token
	}
	return errors.Is(err, ErrClosed) || errors.Is(err, ErrNodeTooOld) || errors.As(err, new(*Error))
}

// retrying waits before the next attempt. A first failure is usual when nodes restart, and a long outage logs rarely.
func (c *Client) retrying(ctx context.Context, what string, failures int, err error) {
	if ctx.Err() == nil && (failures == 2 || failures%32 == 0) {
		c.log.Warn("spillway: "+what+"; retrying", "failures", failures, "error", err)
	}
	sleep(ctx, pause(failures))
}

// pause returns how long to wait after the given number of consecutive failures.
func pause(failures int) time.Duration {
	limit := min(pauseMax, pauseMin<<min(max(failures-1, 0), 10))
	return limit/2 + rand.N(limit/2)
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
