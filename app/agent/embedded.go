//go:build linux

package agent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/kvd-io/kvd/app/writethrough"
	"github.com/kvd-io/kvd/client"
)

// Embed starts a node that caches a URL for one client, whose log it is given. It returns how to connect, and
// how to stop the node.
type Embed func(
	ctx context.Context, url string, writable bool, log *slog.Logger,
) (_ client.Config, stop func(), _ error)

// An embeddedNode serves a backend that has no cluster. Other hosts have their own and share only the origin,
// so changes wait for that.
type embeddedNode struct {
	stop    func()
	through *writethrough.Waiter

	mu        sync.Mutex
	refreshed [][]byte // prefixes
}

func (s settings) dialEmbedded(
	ctx context.Context, embed Embed, name string, log *slog.Logger,
) (*client.Client, *embeddedNode, error) {
	if embed == nil {
		return nil, nil, errMalformed
	}
	cfg, stop, err := embed(ctx, s.Namespace, s.Writable, log)
	if err != nil {
		return nil, nil, err
	}
	cfg.DialTimeout = s.Timeout
	cfg.CallTimeout = s.Timeout
	cfg.ClientName = name
	cfg.Logger = log
	c, err := client.Dial(ctx, cfg)
	if err != nil {
		stop()
		return nil, nil, err
	}
	log.Warn("no cluster is configured, so an embedded node caches the URL on this host and writes through to it; " +
		"set KVD_ENDPOINTS to use a cluster")
	if s.Writable { // ranks look for a file just before or after another host writes it
		c = c.Revalidating()
	}
	return c, &embeddedNode{stop: stop, through: writethrough.New(c)}, nil
}

// refreshOnce lists a prefix in the origin, unless the node has done so since it started. Nobody else
// refreshes an embedded node, so a new job would get the dataset of an earlier one.
func (n *embeddedNode) refreshOnce(ctx context.Context, c *client.Client, prefix []byte) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, done := range n.refreshed {
		if bytes.HasPrefix(prefix, done) {
			return nil
		}
	}
	if err := c.CatchUp(ctx, prefix); err != nil {
		return err
	}
	n.refreshed = append(n.refreshed, bytes.Clone(prefix))
	return nil
}

// settle returns the outcome of a change of a key, given the error of making it. For an embedded node, it
// waits until the origin has the change or has refused it.
func (b *backend) settle(ctx context.Context, key []byte, began time.Time, err error) error {
	switch {
	case b.node == nil:
		return err
	case errors.Is(err, client.ErrOutcomeUnknown):
		return errors.Join(err, b.node.through.Withdraw(ctx, string(key)))
	case err != nil:
		return err
	}
	err = b.node.through.Await(ctx, string(key), began, func() {})
	if err != nil && ctx.Err() != nil {
		return fmt.Errorf("%w: the upload did not finish in time: %v", client.ErrOutcomeUnknown, err)
	}
	return err
}

func (b *backend) copy(ctx context.Context, src, dst []byte, opts ...client.WriteOption) (client.Info, error) {
	began := time.Now()
	info, err := b.client.Copy(ctx, src, dst, opts...)
	return info, b.settle(ctx, dst, began, err)
}

// rename takes two steps on an embedded node, so that the source stays if the origin refuses the copy.
func (b *backend) rename(ctx context.Context, src, dst []byte, opts ...client.WriteOption) (client.Info, error) {
	if b.node == nil || bytes.Equal(src, dst) {
		return b.client.Rename(ctx, src, dst, opts...)
	}
	source, err := b.client.Stat(ctx, src)
	if err != nil {
		return client.Info{}, err
	}
	info, err := b.copy(ctx, src, dst, opts...)
	if err != nil {
		return client.Info{}, err
	}
	began := time.Now()
	_, err = b.client.Delete(ctx, src, client.IfVersion(source.Version))
	err = b.settle(ctx, src, began, err)
	rewritten := errors.Is(err, client.ErrConflict) || errors.Is(err, client.ErrOriginConflict)
	if err != nil && !rewritten && !errors.Is(err, client.ErrNotFound) {
		return info, fmt.Errorf("%w: %w", client.ErrSourceRemains, err)
	}
	return info, nil
}
