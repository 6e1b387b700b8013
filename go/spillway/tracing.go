package spillway

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

// Spans have the names and attributes of the Python client's. Nodes and dispatchers read only W3C headers.
var w3c propagation.TraceContext

const (
	// Baggage often has the ids of users. Dispatchers would pass a header called "baggage" on to receivers.
	baggageHeader       = "spillway-baggage"
	httpHeadersBytesMax = 8 << 10 // an HTTP destination refuses a message with more
)

func newTracer(provider trace.TracerProvider) trace.Tracer {
	return provider.Tracer("spillway", trace.WithSchemaURL("https://opentelemetry.io/schemas/1.38.0"))
}

// traceSend begins the span of a record, and returns the headers to send. The span is nil unless it is sampled.
func (c *Client) traceSend(ctx context.Context, r *Record) (trace.Span, map[string]string) {
	if _, own := r.Headers["traceparent"]; own {
		return nil, r.Headers
	}
	ctx, span := c.tracer.Start(ctx, "send "+r.Destination, trace.WithSpanKind(trace.SpanKindProducer))
	if !span.SpanContext().IsValid() {
		return nil, r.Headers
	}
	headers := make(map[string]string, len(r.Headers)+1)
	maps.Copy(headers, r.Headers)
	w3c.Inject(ctx, propagation.MapCarrier(headers))
	addBaggage(ctx, headers)
	if !span.IsRecording() {
		return nil, headers
	}
	describe(span, "send", r.Destination, r.Tenant, r.ID, r.Payload)
	return span, headers
}

// addBaggage adds those entries of the context's baggage that fit beside a record's headers, at any destination.
func addBaggage(ctx context.Context, headers map[string]string) {
	members := baggage.FromContext(ctx).Members()
	if _, own := headers[baggageHeader]; own || len(members) == 0 {
		return
	}
	room := httpHeadersBytesMax - len(baggageHeader)
	for name, value := range headers {
		room -= len(name) + len(value)
	}
	slices.SortFunc(members, func(a, b baggage.Member) int { return strings.Compare(a.Key(), b.Key()) })
	var kept []string
	for _, member := range members {
		if entry := member.String(); entry != "" && len(entry) <= room {
			kept, room = append(kept, entry), room-len(entry)-1
		}
	}
	if kept != nil {
		headers[baggageHeader] = strings.Join(kept, ",")
	}
}

// traceProcess continues the trace of a message. The span is nil unless it is sampled.
func (c *Client) traceProcess(ctx context.Context, m *Message) (context.Context, trace.Span) {
	if _, traced := m.Headers["traceparent"]; !traced {
		return ctx, nil
	}
	ctx = w3c.Extract(ctx, propagation.MapCarrier(m.Headers))
	if text := m.Headers[baggageHeader]; text != "" {
		ctx = propagation.Baggage{}.Extract(ctx, propagation.MapCarrier{"baggage": text})
	}
	ctx, span := c.tracer.Start(ctx, "process "+m.Destination, trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithLinks(trace.LinkFromContext(ctx)))
	if !span.IsRecording() {
		return ctx, nil
	}
	describe(span, "process", m.Destination, m.Tenant, m.ID, m.Payload)
	span.SetAttributes(attribute.Int("spillway.attempt", m.Attempt))
	return ctx, span
}

func describe(span trace.Span, operation, destination, tenant, id string, payload []byte) {
	span.SetAttributes(
		attribute.String("messaging.system", "spillway"),
		attribute.String("messaging.operation.name", operation),
		attribute.String("messaging.operation.type", operation),
		attribute.String("messaging.destination.name", destination),
		attribute.String("spillway.tenant", tenant),
		attribute.Int("messaging.message.body.size", len(payload)))
	if id != "" {
		span.SetAttributes(attribute.String("messaging.message.id", id))
	}
}

func endSpan(span trace.Span, shard uint32, sequence uint64, err error) {
	if span == nil {
		return
	}
	if sequence != 0 {
		span.SetAttributes(attribute.String("messaging.destination.partition.id", strconv.Itoa(int(shard))),
			attribute.Int64("spillway.sequence", int64(sequence)))
	}
	if err != nil {
		span.SetStatus(codes.Error, err.Error())
	}
	span.End()
}
