package spillway

import (
	"context"
	"maps"
	"strconv"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

// Spans have the names and attributes of the Python client's. Nodes and dispatchers read only W3C headers.
var w3c propagation.TraceContext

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
	if !span.IsRecording() {
		return nil, headers
	}
	describe(span, "send", r.Destination, r.Tenant, r.ID, r.Payload)
	return span, headers
}

// traceProcess continues the trace of a message. The span is nil unless it is sampled.
func (c *Client) traceProcess(ctx context.Context, m *Message) (context.Context, trace.Span) {
	if _, traced := m.Headers["traceparent"]; !traced {
		return ctx, nil
	}
	ctx = w3c.Extract(ctx, propagation.MapCarrier(m.Headers))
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
