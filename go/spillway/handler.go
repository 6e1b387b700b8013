package spillway

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	pb "spillway.example/go/spillwayv1"
)

// Message is an event that a handler gets.
type Message struct {
	Destination, Tenant, Key string
	Bulk                     bool
	ID                       string
	Payload                  []byte
	Headers                  map[string]string
	// Attempt is 1 for the first delivery.
	Attempt int
	// Shard and Sequence identify the message. Sequence grows along a queue.
	Shard    uint32
	Sequence uint64
	// FencingToken grows with every lease of a queue, so a database can refuse a worker that comes too late.
	FencingToken uint64
	EnqueueTime  time.Time
	// Gap is set if messages before this one became dead letters.
	Gap *pb.Gap
}

// Handler handles a message. Returning nil acknowledges it. Any other error, or a panic, counts as a failed attempt, and
// the queue waits for the policy's backoff. For other outcomes, return [Retry], [Throttled], [Down], [Reject], [ErrSkip]
// or [ErrRelease], also wrapped. Operators see the error's text.
//
// The context ends when the lease is lost, as by a purge, or after the HandlerTimeout or the DrainTimeout; see
// [context.Cause].
type Handler func(ctx context.Context, message *Message) error

var (
	// ErrSkip settles a message that the handler's filter leaves out. It counts as discarded.
	ErrSkip error = &outcome{kind: pb.Outcome_OUTCOME_SKIP}
	// ErrRelease gives a message back at once, and counts no attempt.
	ErrRelease error = &outcome{kind: pb.Outcome_OUTCOME_RELEASE}
)

// Retry counts a failed attempt, and delivers the message again after the delay. Zero stands for the policy's backoff.
func Retry(err error, after time.Duration) error {
	return &outcome{pb.Outcome_OUTCOME_RETRY, after, err}
}

// Throttled parks the message's tenant at this destination, and counts no attempt. Zero stands for the policy's backoff.
func Throttled(err error, after time.Duration) error {
	return &outcome{pb.Outcome_OUTCOME_THROTTLED, after, err}
}

// Down parks the whole destination, and counts no attempt. Zero stands for the policy's backoff.
func Down(err error, after time.Duration) error { return &outcome{pb.Outcome_OUTCOME_DOWN, after, err} }

// Reject makes the message a dead letter.
func Reject(err error) error { return &outcome{kind: pb.Outcome_OUTCOME_REJECT, err: err} }

type outcome struct {
	kind  pb.Outcome
	after time.Duration
	err   error
}

func (o *outcome) Error() string {
	if o.err == nil {
		return o.kind.String()
	}
	return o.err.Error()
}

func (o *outcome) Unwrap() error { return o.err }

// handle calls the handler, and returns what to tell the cluster.
func (c *consumer) handle(ctx context.Context, m *Message) (s step) {
	ctx, span := c.client.traceProcess(ctx, m)
	shard, sequence := m.Shard, m.Sequence
	var err error
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v", value)
			s = step{outcome: pb.Outcome_OUTCOME_RETRY, reason: err.Error()}
			c.client.log.Error("spillway: a handler panicked", "error", err, "stack", string(debug.Stack()))
		}
		endSpan(span, shard, sequence, err)
	}()
	if err = c.handler(ctx, m); err == nil {
		return step{outcome: pb.Outcome_OUTCOME_ACK}
	}
	s = step{outcome: pb.Outcome_OUTCOME_RETRY, reason: err.Error()}
	if chosen, ok := errors.AsType[*outcome](err); ok {
		s.outcome, s.after = chosen.kind, chosen.after
	} else if context.Cause(ctx) == errDrainTimeout {
		s.outcome = pb.Outcome_OUTCOME_RELEASE // the message is not to blame
	}
	if s.outcome == pb.Outcome_OUTCOME_SKIP {
		err = nil
	}
	return s
}
