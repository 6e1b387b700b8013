package spillway

// When a consumer crashes, all its leases expire, and nothing tells which message was to blame. So nodes count no attempts,
// and mark a message as a suspect once it was in several such leases. The next crash must then have no other explanation.
// So the consumer takes nothing else, waits until its other runs are settled, makes itself accountable for the suspect's
// lease, and only then calls the handler.
//
// The callers of all functions in this file hold the consumer's mutex.

import (
	"time"

	pb "spillway.example/go/spillwayv1"
)

// isolates says whether the consumer does all that. With one message at a time, a crash has only one to blame anyway.
func (c *consumer) isolates() bool { return c.Prefetch != 1 }

// isolate gives back everything that has not begun, except for the suspect.
func (c *consumer) isolate(suspect *run) {
	c.suspect, c.suspectReady = suspect, false
	for r := range c.held {
		if r != suspect {
			r.cut = true
			c.giveBack(r)
		}
	}
}

// followSuspect takes the next step with the suspect, if there is one.
func (c *consumer) followSuspect() {
	r := c.suspect
	if r == nil {
		return
	}
	switch _, held := c.held[r]; {
	case !held || r.stopped: // its handler may never return, and must not hold up the others
		c.giveBack(r)
		c.suspect = nil
		c.replan()
	case r.taken || r.doubtful || c.suspectReady:
	case !r.accountable:
		if c.isAlone(r) {
			c.makeAccountable(r)
		}
	case len(r.steps) == 0: // the node has confirmed it
		c.suspectReady = true
		c.ready.push(r)
	}
}

// isAlone says whether a handler is free for a run, and a crash could harm no other one.
func (c *consumer) isAlone(suspect *run) bool {
	for r := range c.held {
		if r != suspect && (!r.stopped || len(r.steps) > 0) {
			return false
		}
	}
	return c.load().idle > 0
}

// makeAccountable tells the node that an expiry is the fault of the run's present message. The shortest extension
// carries that.
func (c *consumer) makeAccountable(r *run) {
	r.accountable = true
	r.steps = append(r.steps, step{outcome: pb.Outcome_OUTCOME_EXTEND, after: time.Millisecond, reason: "accountable"})
	c.report(r)
}
