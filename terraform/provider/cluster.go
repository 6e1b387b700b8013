package provider

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "spillway.example/go/spillwayv1"
)

const (
	pageSize = 1000
	// Below this level, a node may ignore a field. Without by_subscription, a tool would get the messages of all tenants.
	featureLevelMin = 5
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

// change is call for those that store fields.
func (c *cluster) change(ctx context.Context, calls func(context.Context) error) error {
	return c.call(ctx, func(ctx context.Context) error {
		if err := c.checkLevel(ctx); err != nil {
			return err
		}
		return calls(ctx)
	})
}

// hasLevel says whether the cluster had a feature level when checkLevel asked.
func (c *cluster) hasLevel(level uint32) bool {
	c.levelLock.Lock()
	defer c.levelLock.Unlock()
	return c.level >= level
}

// checkLevel asks until the level has been high enough once.
func (c *cluster) checkLevel(ctx context.Context) error {
	c.levelLock.Lock()
	defer c.levelLock.Unlock()
	if c.level >= featureLevelMin {
		return nil
	}
	status, err := c.nodes.GetClusterStatus(ctx, &pb.GetClusterStatusRequest{})
	if c.level = status.GetFeatureLevel(); err == nil && c.level < featureLevelMin {
		return fmt.Errorf("the cluster is at feature level %d, and the provider needs %d; finish the upgrade to 0.5.0 or later",
			c.level, featureLevelMin)
	}
	return err
}
