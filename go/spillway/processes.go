package spillway

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	pb "spillway.example/go/spillwayv1"
)

const (
	spreadTimeout = time.Second // to find another process, and to hear from it
	spreadPause   = time.Minute // after one was silent, as behind a firewall, so that not every connection waits for it
)

// spread replaces a new connection by one to a random process of the cluster. A configured address leads only to a
// node's first process, which would have to forward the traffic of all clients. It keeps the connection if every node
// has one process, or if the chosen one does not respond: from here, its address may lead nowhere, or to another cluster.
func (c *Client) spread(first *link) *link {
	if silent := c.silentAt.Load(); silent != nil && time.Since(*silent) < spreadPause {
		return first
	}
	ctx, cancel := context.WithTimeout(c.life, spreadTimeout)
	defer cancel()
	topology, _ := first.topology(ctx) // after a failure it is empty, and the caller's own call tells why
	address := randomLeader(topology)
	if address == "" || address == first.address || topology.GetClusterId() == "" {
		return first
	}

	other, err := c.dial(address)
	if err != nil {
		return first
	}
	if theirs, _ := other.topology(ctx); theirs.GetClusterId() != topology.GetClusterId() {
		now := time.Now()
		if deadline, _ := ctx.Deadline(); !now.Before(deadline) {
			c.silentAt.Store(&now)
		}
		other.Close()
		return first
	}
	first.Close()
	return other
}

// randomLeader returns the address of a random shard's leader, which leaves out processes that are down or draining.
// It returns "" if that is unknown, or if no node has several processes.
func randomLeader(topology *pb.Topology) string {
	nodes, shards := topology.GetNodes(), topology.GetShards()
	if len(shards) == 0 || !slices.ContainsFunc(nodes, func(one *pb.Node) bool { return strings.Contains(one.Id, "/") }) {
		return ""
	}
	leader := shards[rand.IntN(len(shards))].Leader
	for _, one := range nodes {
		if one.Id == leader {
			return one.Address
		}
	}
	return ""
}
