package spillway

// These tests need a node with TLS and tokens, which tests/go/test_client.py starts.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.opentelemetry.io/otel/baggage"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"

	pb "spillway.example/go/spillwayv1"
)

// scene is a client, with a destination of the test's name.
type scene struct {
	*Client
	*testing.T
	producer *Producer
}

func newScene(t *testing.T, policy string, change ...func(*Config)) scene {
	if os.Getenv("SPILLWAY_TEST_NODE") == "" {
		t.Skip("needs a node: run `make test-go`")
	}
	t.Parallel()
	config, err := ConfigFromEnv()
	must(t, err)
	config.Logger = slog.New(slog.NewTextHandler(t.Output(), nil))
	for _, one := range change {
		one(&config)
	}
	c, err := NewClient(config)
	must(t, err)
	s := scene{c, t, c.Producer(ProducerConfig{})}
	t.Cleanup(func() { s.producer.Close(t.Context()); c.Close() })
	request := &pb.CreateDestinationRequest{}
	must(t, prototext.Unmarshal(fmt.Appendf(nil, "destination {name: %q policy {%s}}", t.Name(), policy), request))
	_, err = c.Admin().CreateDestination(t.Context(), request)
	must(t, err)
	return s
}

// send takes records as "tenant/key/payload".
func (s scene) send(texts ...string) {
	var records []Record
	for _, text := range texts {
		parts := strings.Split(text, "/")
		records = append(records, Record{Destination: s.Name(), Tenant: parts[0], Key: parts[1], Payload: []byte(parts[2])})
	}
	_, err := s.producer.Send(s.Context(), records...)
	must(s.T, err)
}

// consume runs until `count` messages are acknowledged, and returns "payload@attempt" of all that were handled.
func (s scene) consume(count int, config ConsumerConfig, handler Handler) (seen []string) {
	ctx, stop := context.WithCancel(s.Context())
	defer stop()
	var mu sync.Mutex
	var acked atomic.Int64
	config.Destination = s.Name()
	config.OnSettled = func(_ *Message, outcome pb.Outcome, err error) {
		if outcome == pb.Outcome_OUTCOME_ACK && err == nil && acked.Add(1) == int64(count) {
			stop()
		}
	}
	must(s.T, s.Consume(ctx, config, func(ctx context.Context, m *Message) error {
		mu.Lock()
		seen = append(seen, fmt.Sprintf("%s@%d", m.Payload, m.Attempt))
		mu.Unlock()
		if handler == nil {
			return nil
		}
		return handler(ctx, m)
	}))
	return seen
}

func (s scene) equal(got []string, want string) {
	s.Helper()
	if strings.Join(got, " ") != want {
		s.Fatalf("got %v, want %s", got, want)
	}
}

const quickly = "backoff {base {nanos: 1000000}}"

func TestAllFieldsArrive(t *testing.T) {
	s := newScene(t, "")
	record := Record{Destination: t.Name(), Tenant: "größe", Key: "ключ", ID: "id", DedupID: "once", Payload: []byte{0, 255},
		Headers: map[string]string{"kind": "order"}, Bulk: true, TTL: time.Hour, Delay: time.Millisecond}
	receipts, err := s.producer.Send(t.Context(), record, record)
	must(t, err)
	if first := receipts[0]; first.Duplicate || receipts[1] != (Receipt{first.Shard, first.Sequence, true}) {
		t.Fatal(receipts)
	}
	s.consume(1, ConsumerConfig{}, func(_ context.Context, m *Message) error {
		got := fmt.Sprintln(m.Tenant, m.Key, m.ID, m.Payload, m.Headers, m.Bulk, m.Shard, m.Sequence, time.Since(m.EnqueueTime).Abs() < time.Hour)
		if want := fmt.Sprintln("größe ключ id [0 255] map[kind:order] true", receipts[0].Shard, receipts[0].Sequence, true); got != want {
			t.Error(got, want)
		}
		return nil
	})
}

func TestErrorsAreOutcomes(t *testing.T) {
	s := newScene(t, quickly)
	why := errors.New("no \xff" + strings.Repeat("é", 2000))
	outcomes := map[string]error{"error": why, "retry": Retry(why, time.Millisecond), "throttled": Throttled(nil, time.Millisecond),
		"down": fmt.Errorf("wrapped: %w", Down(why, time.Millisecond)), "release": ErrRelease, "skip": ErrSkip, "reject": Reject(errors.New("invalid"))}
	s.send("t/k/ok", "t/k/skip", "t/k/error", "t/k/retry", "t/k/panic", "t/k/throttled", "t/k/down", "t/k/release", "t/k/reject", "t/k/last")
	seen := s.consume(8, ConsumerConfig{}, func(_ context.Context, m *Message) error {
		text := string(m.Payload)
		if text == "panic" && m.Attempt == 1 {
			panic("oh")
		} else if (text == "last") != (m.Gap.GetCount() == 1) {
			t.Errorf("%s has the gap %v", text, m.Gap)
		}
		defer delete(outcomes, text)
		return outcomes[text]
	})
	s.equal(seen, "ok@1 skip@1 error@1 error@2 retry@1 retry@2 panic@1 panic@2 throttled@1 throttled@1 down@1 down@1 release@1 release@1 reject@1 last@1")
	dead, err := s.Admin().ListDeadLetters(t.Context(), &pb.ListDeadLettersRequest{Destination: t.Name()})
	if must(t, err); len(dead.DeadLetters) != 1 || !strings.Contains(dead.DeadLetters[0].String(), "invalid") {
		t.Fatal(dead)
	}
}

func TestKeysAreHandledConcurrentlyDespiteABacklog(t *testing.T) {
	s := newScene(t, "")
	for key := range 4 {
		s.send(slices.Repeat([]string{fmt.Sprintf("t/%d/x", key)}, 100)...)
	}
	var keys sync.Map
	var all sync.WaitGroup
	all.Add(4)
	s.consume(400, ConsumerConfig{Concurrency: 4}, func(_ context.Context, m *Message) error {
		if _, known := keys.LoadOrStore(m.Key, true); !known {
			all.Done()
			all.Wait()
		}
		return nil
	})
}

func TestLeasesOutliveSlowHandlers(t *testing.T) {
	s := newScene(t, "")
	s.send("t/a/slow", "t/b/slow")
	var first sync.Once
	seen := s.consume(2, ConsumerConfig{Concurrency: 1, Prefetch: 2, LeaseDuration: 8 * time.Second}, func(ctx context.Context, _ *Message) error {
		first.Do(func() { sleep(ctx, 11*time.Second) })
		return ctx.Err()
	})
	s.equal(seen, "slow@1 slow@1")
}

func TestAHandlerThatTakesTooLongIsInterrupted(t *testing.T) {
	s := newScene(t, quickly)
	s.send("t/k/hangs")
	s.equal(s.consume(1, ConsumerConfig{HandlerTimeout: 2 * time.Second}, func(ctx context.Context, m *Message) error {
		if m.Attempt == 1 {
			<-ctx.Done()
			return context.Cause(ctx)
		}
		return nil
	}), "hangs@1 hangs@2")
}

func TestAPurgeInterruptsTheHandler(t *testing.T) {
	s := newScene(t, "lease_duration {seconds: 3600}")
	s.send("t/k/purged")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var cause error
	must(t, s.Consume(ctx, ConsumerConfig{Destination: t.Name(), DrainTimeout: time.Hour}, func(ctx context.Context, _ *Message) error {
		defer stop()
		if _, cause = s.Admin().PurgeMessages(t.Context(), &pb.PurgeMessagesRequest{Destination: t.Name(), WholeDestination: true}); cause == nil {
			<-ctx.Done()
			cause = context.Cause(ctx)
		}
		return cause
	}))
	if cause != ErrLeaseLost {
		t.Fatal(cause)
	}
}

func TestDrainingFinishesHandlersAndGivesBackTheRest(t *testing.T) {
	s := newScene(t, "lease_duration {seconds: 3600}")
	s.send("t/a/1", "t/a/2", "t/b/1", "t/b/2", "t/c/1", "t/c/2")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var handled int
	must(t, s.Consume(ctx, ConsumerConfig{Destination: t.Name(), Concurrency: 1, Prefetch: 16, DrainTimeout: time.Hour}, func(ctx context.Context, _ *Message) error {
		handled++
		stop()
		return ctx.Err()
	}))
	seen := s.consume(5, ConsumerConfig{}, nil)
	if slices.Sort(seen); handled != 1 {
		t.Fatal(handled)
	}
	s.equal(seen, "1@1 1@1 2@1 2@1 2@1")
}

func TestDrainingInterruptsAHandlerThatHangs(t *testing.T) {
	s := newScene(t, "lease_duration {seconds: 3600}")
	s.send("t/a/1")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	err := s.Consume(ctx, ConsumerConfig{Destination: t.Name(), DrainTimeout: time.Millisecond}, func(ctx context.Context, _ *Message) error {
		stop()
		<-ctx.Done()
		return ctx.Err()
	})
	if err != errDrainTimeout {
		t.Fatal(err)
	}
}

func TestARefusedRecordLeavesTheOthersAlone(t *testing.T) {
	s := newScene(t, "")
	good := func(text string) Record { return Record{Destination: t.Name(), Payload: []byte(text)} }
	bad := good("bad")
	bad.TTL = -time.Second
	_, err := s.producer.Send(t.Context(), good("1"), bad, good("2"), bad, good("3"))
	var some *SendError
	if !errors.As(err, &some) || len(some.Unwrap()) != 2 || Field(some.Errors[3]) != "TTL" || errors.Is(err, ErrMaybeStored) {
		t.Fatal(err)
	}
	must(t, s.producer.Produce(t.Context(), bad, nil))
	must(t, s.producer.Produce(t.Context(), good("4"), nil))
	if err := s.producer.Flush(t.Context()); Field(err) != "TTL" {
		t.Fatal(err)
	}
	s.equal(s.consume(4, ConsumerConfig{}, nil), "1@1 2@1 3@1 4@1")
}

// Every connection breaks after some kilobytes, so requests, responses and leases get lost. With leases of an hour, the
// test ends only if the consumer's session gets those back.
func TestBrokenConnectionsLoseAndRepeatNothing(t *testing.T) {
	var broken atomic.Int64
	s := newScene(t, "lease_duration {seconds: 3600}", func(c *Config) {
		c.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
			return &brittle{Conn: connection, left: 12_000, broken: &broken}, err
		})}
	})
	const keys, count = 5, 3100 // at 8 bytes of response each, enough to break one of the producer's two connections
	for i := 0; i < count; i += 100 {
		var texts []string
		for n := i; n < i+100; n++ {
			texts = append(texts, fmt.Sprintf("t/%d/%d", n%keys, n/keys))
		}
		s.send(texts...)
	}
	byProducer := broken.Load()
	var next [keys]atomic.Int64
	seen := s.consume(count, ConsumerConfig{Concurrency: 3, DrainTimeout: time.Hour}, func(_ context.Context, m *Message) error {
		if want := fmt.Sprint(next[m.Key[0]-'0'].Add(1) - 1); string(m.Payload) != want {
			t.Errorf("key %s: got %s, want %s", m.Key, m.Payload, want)
		}
		return nil
	})
	if len(seen) != count || byProducer == 0 || broken.Load() == byProducer {
		t.Fatal(len(seen), byProducer, broken.Load())
	}
}

type brittle struct {
	net.Conn
	left   int
	broken *atomic.Int64
}

func (b *brittle) Read(into []byte) (int, error) {
	n, err := b.Conn.Read(into)
	if b.left -= n; b.left < 0 {
		b.broken.Add(1)
		return 0, errors.Join(net.ErrClosed, b.Close())
	}
	return n, err
}

func TestAWrongTokenIsFinal(t *testing.T) {
	newScene(t, "")
	config, _ := ConfigFromEnv()
	config.Token, config.TokenFile = "wrong", ""
	c, err := NewClient(config)
	must(t, err)
	defer c.Close()
	_, sending := c.Producer(ProducerConfig{}).Send(t.Context(), Record{Destination: t.Name()})
	consuming := c.Consume(t.Context(), ConsumerConfig{Destination: t.Name()}, func(context.Context, *Message) error { return nil })
	_, calling := c.Admin().ListDestinations(t.Context(), &pb.ListDestinationsRequest{})
	for _, err := range []error{sending, consuming, calling} {
		if status.Code(err) != codes.Unauthenticated || errors.Is(err, ErrMaybeStored) {
			t.Error(err)
		}
	}
}

func TestATokenWithoutTheScopeStoresNothing(t *testing.T) {
	s := newScene(t, "")
	request := &pb.CreateTokenRequest{}
	must(t, prototext.Unmarshal([]byte(`name: "reader" scopes {action: TOKEN_ACTION_LEASE destinations: "*"}`), request))
	made, err := s.Admin().CreateToken(t.Context(), request)
	must(t, err)
	config, _ := ConfigFromEnv()
	config.Token = made.Secret
	c, err := NewClient(config)
	must(t, err)
	defer c.Close()
	_, err = c.Producer(ProducerConfig{}).Send(t.Context(), Record{Destination: t.Name()})
	if status.Code(err) != codes.PermissionDenied || errors.Is(err, ErrMaybeStored) {
		t.Fatal(err)
	}
}

func TestCallsFindANodeThatWorks(t *testing.T) {
	s := newScene(t, "", func(c *Config) {
		c.Addresses = append(c.Addresses, "127.0.0.1:1", "127.0.0.1:2")
		c.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address != c.Addresses[0] {
				return nil, errors.New("refused")
			}
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		})}
	})
	s.send("t/k/1")
	s.equal(s.consume(1, ConsumerConfig{}, nil), "1@1")
	stream, err := s.Cluster().WatchTopology(t.Context(), &pb.WatchTopologyRequest{})
	must(t, err)
	_, err = stream.Recv()
	must(t, err)
	_, err = s.Admin().CreateDestination(t.Context(), &pb.CreateDestinationRequest{Destination: &pb.Destination{Name: "*"}})
	if Field(err) != "destination.name" {
		t.Fatal(Field(err), err)
	}
}

func TestTheBaggageThatFitsGoesWithATraceThatIsNotSampled(t *testing.T) {
	s := newScene(t, "", func(c *Config) {
		c.TracerProvider = sdktrace.NewTracerProvider(sdktrace.WithSampler(sdktrace.NeverSample()))
	})
	sent, err := baggage.Parse("large=" + strings.Repeat("x", 3000) + ",user=J%C3%BCrgen")
	must(t, err)
	_, err = s.producer.Send(baggage.ContextWithBaggage(t.Context(), sent),
		Record{Destination: t.Name(), Headers: map[string]string{"own": strings.Repeat("x", 6000)}})
	must(t, err)
	s.consume(1, ConsumerConfig{}, func(ctx context.Context, m *Message) error {
		if got := baggage.FromContext(ctx); got.Len() != 1 || got.Member("user").Value() != "Jürgen" || m.Headers["baggage"] != "" {
			t.Error(got)
		}
		return nil
	})
}

func TestATraceGoesFromTheCallerToTheHandler(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	s := newScene(t, "", func(c *Config) { c.TracerProvider = provider })
	ctx, caller := provider.Tracer("").Start(t.Context(), "caller")
	headers := map[string]string{"kind": "order"}
	_, err := s.producer.Send(ctx, Record{Destination: t.Name(), Headers: headers})
	must(t, err)
	s.consume(1, ConsumerConfig{}, func(ctx context.Context, _ *Message) error {
		_, span := provider.Tracer("").Start(ctx, "handler")
		span.End()
		return nil
	})
	parent := caller.SpanContext().SpanID()
	for _, name := range []string{"send " + t.Name(), "process " + t.Name(), "handler"} {
		i := slices.IndexFunc(spans.Ended(), func(s sdktrace.ReadOnlySpan) bool { return s.Name() == name && s.Parent().SpanID() == parent })
		if i < 0 || len(headers) != 1 {
			t.Fatal(name, headers)
		}
		parent = spans.Ended()[i].SpanContext().SpanID()
	}
}
