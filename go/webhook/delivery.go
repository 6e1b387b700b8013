package webhook

import (
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// A Delivery is a verified request: one message, or a batch.
//
// The signature covers ID, Timestamp and Body. The other fields come from headers that only https protects.
type Delivery struct {
	// ID is the message's id, and the same for all attempts. Two tenants may choose the same, so deduplicate by Tenant and ID.
	// A batch has a new one with each lease.
	ID string
	// Timestamp is the time of this attempt.
	Timestamp time.Time
	// Body is the payload, the result of a mapping, or the batch, after undoing the dispatcher's compression.
	Body []byte
	// Encoding is the message's own Content-Encoding, in which Body still is. It is usually empty.
	Encoding string

	Destination string
	Tenant      string
	// BatchSize is the number of events in a batch, or 0 for a single message. A batch has none of the fields below.
	BatchSize int

	Key string
	// Bulk is true in the bulk lane. A key has a queue in each lane.
	Bulk  bool
	Shard uint32
	// Sequence is the message's place in its shard. It grows along a queue.
	Sequence uint64
	// Attempt is 1 for the first delivery.
	Attempt int
	// FencingToken grows with every lease of the queue. A request with a lower one than you have seen is stale.
	FencingToken uint64
	// Replay is true for a replayed message. Producers can set it, too.
	Replay bool
	// Gap has the messages right before this one that became dead letters.
	Gap Gap
}

// A Gap is a range of messages that are missing in a queue. Count is 0 if none is.
type Gap struct {
	Count                       uint64
	FirstSequence, LastSequence uint64
}

// parseDelivery leaves the field of an absent header at its zero value.
func parseDelivery(header http.Header) (*Delivery, error) {
	var failed error
	name := func(field string) string {
		decoded, err := url.PathUnescape(header.Get(field))
		if err != nil {
			failed = malformed(field)
		}
		return decoded
	}
	number := func(field string, bits int) uint64 {
		text := header.Get(field)
		value, err := strconv.ParseUint(text, 10, bits)
		if err != nil && text != "" {
			failed = malformed(field)
		}
		return value
	}
	d := &Delivery{
		ID:           name("Webhook-Id"), // equals Spillway-Message-Id, and is signed
		Destination:  name("Spillway-Destination"),
		Tenant:       name("Spillway-Tenant"),
		BatchSize:    int(number("Spillway-Batch-Size", 31)),
		Key:          name("Spillway-Key"),
		Bulk:         header.Get("Spillway-Lane") == "bulk",
		Shard:        uint32(number("Spillway-Shard", 32)),
		Sequence:     number("Spillway-Sequence", 64),
		Attempt:      int(number("Spillway-Attempt", 31)),
		FencingToken: number("Spillway-Fencing-Token", 64),
		Replay:       header.Get("Spillway-Replay") == "true",
	}
	if gap := header.Get("Spillway-Gap"); gap != "" {
		if _, err := fmt.Sscanf(gap, "count=%d, first=%d, last=%d", &d.Gap.Count, &d.Gap.FirstSequence, &d.Gap.LastSequence); err != nil {
			failed = malformed("Spillway-Gap")
		}
	}
	return d, failed
}
