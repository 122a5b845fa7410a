// Package evenkeel is the client of Evenkeel, a replicated key-value store. It has records, watches, sessions, locks,
// elections and pools.
//
//	client, err := evenkeel.New()
//	if err != nil {
//		return err
//	}
//	defer client.Close()
//	hits, err := client.Increment(ctx, "hits", 1)
//
// A call tries all gateways until its context's deadline, or without one for the client's timeout. A write applies at
// most once, however often it is tried. If it fails, nothing was written, unless the error matches [ErrOutcomeUnknown].
//
// Sessions, locks and grants are leases, which the client renews in the background. Each has a context that ends when
// it is lost.
//
// The generated stubs are in the packages evenkeel/v1, evenkeel/v2 and evenkeel/v3. Import those instead of generating
// your own: protobuf panics if a program has two copies.
package evenkeel

import (
	"context"
	"sync"

	v2 "evenkeel/v2"
)

// A Client is a client of one cluster. It and all that it opens, except a [Watch], are safe for concurrent use.
type Client struct {
	Scope
	apiErr error
	close  func() error
}

// New returns a client, which connects when it is first used.
func New(opts ...Option) (*Client, error) {
	cfg, err := newConfig(opts)
	if err != nil {
		return nil, err
	}
	credentials, err := newCredentials(cfg)
	if err != nil {
		return nil, err
	}
	c := &cluster{
		gateways:       newRing(cfg.gateways),
		apis:           newRing(cfg.apis),
		timeout:        cfg.timeout,
		attemptTimeout: cfg.attemptTimeout,
		credentials:    credentials,
		log:            newLogger(cfg.log),
		links:          links{current: map[route]*link{}, open: map[*link]struct{}{}},
		holdings:       holdings{all: map[*holding]struct{}{}},
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return &Client{Scope{Store{cluster: c, fence: cfg.fence.message()}}, cfg.apiErr, sync.OnceValue(func() error {
		defer c.disconnect()
		ctx, cancel := c.releaseTimeout(c.ctx)
		defer cancel()
		return c.holdings.releaseAll(ctx)
	})}, nil
}

// Close leaves the client's pools and releases its locks and sessions, within its timeout. It then ends all other calls,
// and the client's goroutines. Inside one of the [Callbacks] it does not wait.
func (c *Client) Close() error {
	if inCallback() {
		go c.close()
		return nil
	}
	return c.close()
}

// Colocate declares for good that keys share a partition if they agree in prefix, and in so many further parts between
// slashes. No record may have the prefix yet. It needs the role operate, and may be repeated.
func (c *Client) Colocate(ctx context.Context, prefix string, segments int) error {
	if segments < 0 || segments > 16 {
		return invalidf("BAD_COLOCATION", "%d segments: give 0 to 16", segments)
	}
	if err := checkText("BAD_COLOCATION", prefix); err != nil {
		return err
	}
	call := &call{method: v2.Records_Colocate_FullMethodName, doubt: new(doubt), attemptTimeout: 4 * c.cluster.attemptTimeout}
	return c.cluster.invoke(ctx, call, &v2.Colocation{Prefix: prefix, Segments: uint32(segments)}, new(v2.Keyspace))
}

// Colocations returns the rules that [Client.Colocate] has declared.
func (c *Client) Colocations(ctx context.Context) ([]Colocation, error) {
	keyspace := new(v2.Keyspace)
	if err := c.cluster.invoke(ctx, &call{method: v2.Records_Describe_FullMethodName}, new(v2.DescribeRequest), keyspace); err != nil {
		return nil, err
	}
	var rules []Colocation
	for _, rule := range keyspace.Colocations {
		rules = append(rules, Colocation{rule.Prefix, int(rule.Segments)})
	}
	return rules, nil
}
