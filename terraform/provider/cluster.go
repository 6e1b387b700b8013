package provider

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "spillway.example/go/spillwayv1"
)

const (
	pageSize = 1000
	// From this level on, nodes can create a tenant only if it does not exist.
	createOnlyLevel = 9
)

var errNotConfigured = errors.New("the provider's settings are not known yet; apply what they depend on first, with -target")

// cluster is what the resources of one provider block share. It is nil while the block's settings are unknown.
type cluster struct {
	admin   pb.AdminServiceClient
	nodes   pb.ClusterServiceClient
	timeout time.Duration
	tokens  tokenList
	outlook outlook

	levelLock sync.Mutex
	level     uint32
}

// call runs the calls for one resource.
func (c *cluster) call(ctx context.Context, calls func(context.Context) error) error {
	if c == nil {
		return errNotConfigured
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	return calls(ctx)
}

// hasLevel says whether the cluster has a feature level. It asks only once, as a level that is too low is a safe guess.
func (c *cluster) hasLevel(ctx context.Context, level uint32) (bool, error) {
	c.levelLock.Lock()
	defer c.levelLock.Unlock()
	if c.level == 0 {
		status, err := c.nodes.GetClusterStatus(ctx, &pb.GetClusterStatusRequest{})
		if err != nil {
			return false, err
		}
		c.level = status.GetFeatureLevel()
	}
	return c.level >= level, nil
}
