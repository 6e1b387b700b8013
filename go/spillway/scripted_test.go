package spillway

// These tests use a scripted node, for what a real one does only in rare moments.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "spillway.example/go/spillwayv1"
)

// scripted leases one message, and notes the settlements.
type scripted struct {
	pb.UnimplementedQueueServiceServer
	pb.UnimplementedAdminServiceServer
	lease time.Duration // the default is one hour
	isOld bool          // it does not know ListSources

	mu      sync.Mutex
	seen    []string
	stop    context.CancelFunc
	replays atomic.Int64
	keys    atomic.Int64
	probes  atomic.Int64
}

func (n *scripted) Lease(stream pb.QueueService_LeaseServer) error {
	if _, err := stream.Recv(); err != nil {
		return err
	}
	length := n.lease
	if length == 0 {
		length = time.Hour
	}
	run := &pb.LeasedRun{Shard: 1, LeaseMs: uint32(length.Milliseconds()), ExpireUnixMs: uint64(time.Now().Add(length).UnixMilli()), Messages: []*pb.LeasedMessage{{Sequence: 2}}}
	for err := stream.Send(&pb.LeaseResponse{Runs: []*pb.LeasedRun{run}}); err == nil; {
		_, err = stream.Recv()
	}
	return nil
}

func (n *scripted) Ack(stream pb.QueueService_AckServer) error {
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		var response pb.AckResponse
		n.mu.Lock()
		for _, s := range request.Settlements {
			n.seen = append(n.seen, strings.TrimPrefix(s.Outcome.String(), "OUTCOME_"))
			if s.Outcome != pb.Outcome_OUTCOME_EXTEND {
				n.stop()
			}
		}
		n.mu.Unlock()
		stream.Send(&response)
	}
}

func (n *scripted) ListSources(context.Context, *pb.ListSourcesRequest) (*pb.ListSourcesResponse, error) {
	if n.probes.Add(1); n.isOld {
		return nil, status.Error(codes.Unimplemented, "")
	}
	return nil, status.Error(codes.PermissionDenied, "the token has no read scope")
}

func (n *scripted) ReplayMessages(context.Context, *pb.ReplayMessagesRequest) (*pb.ReplayMessagesResponse, error) {
	if n.replays.Add(1)%2 == 1 {
		return nil, status.Error(codes.Unavailable, "a leader has changed")
	}
	return &pb.ReplayMessagesResponse{}, nil
}

func (n *scripted) CreateWriteKey(context.Context, *pb.CreateWriteKeyRequest) (*pb.CreateWriteKeyResponse, error) {
	if n.keys.Add(1) == 1 {
		return nil, status.Error(codes.Unavailable, "a leader has changed")
	}
	return &pb.CreateWriteKeyResponse{}, nil
}

func (n *scripted) client(t *testing.T, options ...grpc.DialOption) *Client {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := grpc.NewServer()
	pb.RegisterQueueServiceServer(server, n)
	pb.RegisterAdminServiceServer(server, n)
	go server.Serve(listener)
	c, err := NewClient(Config{Addresses: []string{listener.Addr().String()}, Logger: slog.New(slog.DiscardHandler), DialOptions: options})
	must(t, err)
	t.Cleanup(func() { c.Close(); server.Stop() })
	return c
}

// expect consumes until the message has an outcome, and compares the settlements.
func (n *scripted) expect(t *testing.T, want string, handler Handler, options ...grpc.DialOption) {
	c := n.client(t, options...)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	n.mu.Lock()
	n.stop = stop
	n.mu.Unlock()
	must(t, c.Consume(ctx, ConsumerConfig{Destination: "d", Concurrency: 1, DrainTimeout: time.Hour}, handler))
	n.mu.Lock()
	defer n.mu.Unlock()
	if got := strings.Join(n.seen, " "); got != want {
		t.Fatalf("got %s, want %s", got, want)
	}
}

func succeed(context.Context, *Message) error { return nil }

func TestAHandlerThatEndsItsGoroutineFailsItsAttempt(t *testing.T) {
	(&scripted{}).expect(t, "RETRY", func(context.Context, *Message) error { runtime.Goexit(); return nil })
}

func TestALeaseThatCannotBeExtendedLastsToItsEnd(t *testing.T) {
	r := &run{deadline: time.Now().Add(time.Minute), since: time.Now(), length: time.Hour, extend: true, taken: true, waiting: true}
	c := &consumer{HandlerTimeout: time.Hour, held: map[*run]struct{}{r: {}}}
	must(t, c.extended(r, time.Now(), fate{err: invalid("", "longer than lease_duration_max")}))
	if c.keepLeases(r.deadline.Add(-time.Second)); r.stopped || r.extend {
		t.Fatalf("%+v", r)
	}
	if c.keepLeases(r.deadline.Add(time.Second)); !r.stopped {
		t.Fatalf("%+v", r)
	}
}

// gRPC opens a stream again if a stopping node has turned it away, and Send reports it if that fails.
func TestASubscriptionThatCannotBeSentIsRepeated(t *testing.T) {
	var first atomic.Bool
	(&scripted{}).expect(t, "ACK", succeed, grpc.WithStreamInterceptor(func(ctx context.Context, kind *grpc.StreamDesc,
		connection *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		if !first.Swap(true) {
			return turnedAway{}, nil
		}
		return open(ctx, kind, connection, method, options...)
	}))
}

type turnedAway struct{ grpc.ClientStream }

func (turnedAway) SendMsg(any) error { return status.Error(codes.Unavailable, "connection refused") }

func TestAReplayIsRepeatedOnlyWithAnID(t *testing.T) {
	n := &scripted{}
	admin := n.client(t).Admin()
	_, err := admin.ReplayMessages(t.Context(), &pb.ReplayMessagesRequest{RequestId: "id"})
	must(t, err)
	if _, err = admin.ReplayMessages(t.Context(), &pb.ReplayMessagesRequest{}); status.Code(err) != codes.Unavailable || n.replays.Load() != 3 {
		t.Fatal(err, n.replays.Load())
	}
}

func TestAWriteKeyIsNotCreatedTwice(t *testing.T) {
	n := &scripted{}
	_, err := n.client(t).Admin().CreateWriteKey(t.Context(), &pb.CreateWriteKeyRequest{})
	if status.Code(err) != codes.Unavailable || n.keys.Load() != 1 {
		t.Fatal(err, n.keys.Load())
	}
}

func TestAnEndpointIsNotCreatedTwice(t *testing.T) {
	if !once(&pb.CreateEndpointRequest{}) {
		t.Fatal("a repeated CreateEndpoint would deliver each event twice")
	}
}

func TestADestinationTooManyHoldsUpNobodyElse(t *testing.T) {
	full := result{refusal: &pb.ItemError{Code: pb.ErrorCode_ERROR_CODE_RESOURCE_EXHAUSTED, Field: "records[0]"}}
	tooMany := result{refusal: &pb.ItemError{Code: pb.ErrorCode_ERROR_CODE_RESOURCE_EXHAUSTED, Field: "records[0].destination"}}
	s := &shard{}
	for _, name := range []string{"new", "known", "new"} {
		s.queue = append(s.queue, &entry{queue: queueName{destination: name}})
	}
	if v := s.answered([]result{full}); v.trouble == nil || len(v.finished) > 0 {
		t.Fatalf("a full disk: %+v", v)
	}
	v := s.answered([]result{tooMany})
	if v.trouble != nil || len(v.finished) != 2 || Field(v.finished[0].err) != "Destination" || s.queue[0].queue.destination != "known" {
		t.Fatalf("%+v", v)
	}
}

func TestRecordsThatKeepFailingDoNotFloodTheLog(t *testing.T) {
	var log strings.Builder
	c := unreachable(t)
	c.log = slog.New(slog.NewTextHandler(&log, nil))
	p := c.Producer(ProducerConfig{})
	const count = 1000
	for i := range count {
		p.pending.Add(1)
		p.finish([]*entry{{err: fmt.Errorf("%d: %w", i, ErrOverBudget), flush: p.pending}})
	}
	if lines := strings.Count(log.String(), "\n"); lines == 0 || lines == count || !errors.Is(p.Close(t.Context()), ErrOverBudget) {
		t.Fatal(lines)
	}
}

func TestAResponseThatDoesNotFitItsRequestIsAFailure(t *testing.T) {
	two, stray := []batch{{entries: make([]*entry, 2)}}, []*pb.ItemError{{Index: 2}}
	for _, response := range []*pb.ProduceResponse{
		{Sequences: []uint64{2}}, {Sequences: []uint64{2, 3}, Duplicates: []uint32{2}}, {Sequences: []uint64{2, 3}, Errors: stray},
	} {
		if failed := checkResponse(two, response); failed == nil || !failed.sent || failed.final {
			t.Errorf("%v: %+v", response, failed)
		}
	}
	if fates := fatesOf(2, &pb.AckResponse{Errors: stray}, nil); !fates[0].passing || !fates[1].passing {
		t.Errorf("%+v", fates)
	}
}

func TestANodeThatIsTooOldGetsNoCalls(t *testing.T) {
	n := &scripted{isOld: true}
	c := n.client(t)
	_, ofCall := c.Admin().CreateWriteKey(t.Context(), &pb.CreateWriteKeyRequest{})
	ofStream := c.Consume(t.Context(), ConsumerConfig{Destination: "d"}, func(context.Context, *Message) error { return nil })
	if !errors.Is(ofCall, ErrNodeTooOld) || !errors.Is(ofStream, ErrNodeTooOld) || n.keys.Load() > 0 {
		t.Fatalf("got %v and %v, after %d calls", ofCall, ofStream, n.keys.Load())
	}
}

func TestAConnectionChecksTheVersionOnce(t *testing.T) {
	n := &scripted{}
	c := n.client(t)
	for range 2 {
		c.Admin().ListTokens(t.Context(), &pb.ListTokensRequest{})
	}
	if probes := n.probes.Load(); probes != 1 {
		t.Fatalf("the node was asked %d times", probes)
	}
}
