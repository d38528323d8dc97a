package client

import (
	"context"
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct {
	core    *core.Client
	release func() // of the local cache; nil with a cluster, and in a view
}

func init() { core.Unwrap = func(c any) *core.Client { return c.(*Client).core } }

// Close releases all locks and closes all connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error {
	if c.release != nil {
		defer c.release()
	}
	return c.core.Close()
}

// Origin returns the URL that the namespace caches, which ends in a slash, or "" if it has no origin.
//
// Reads may wait for the origin. Only the context's deadline limits that wait;
// Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.core.Origin() }

// Writable reports whether the Client can write; see Config.Writable. Its token may still forbid that.
func (c *Client) Writable() bool { return c.core.Writable() }

// Dial returns a Client once one node has accepted a session. It connects to each other node when
// a call first needs it. Slow, overloaded and starting nodes are retried with jittered backoff until ctx is
// done or Config.DialTimeout expires. Dial fails immediately if every endpoint refuses the
// connection or rejects the client.
//
// The Client is bound to Config.ClusterID or, if that is empty, to the cluster that the endpoints
// report. Nodes of any other cluster reject its requests. Dial returns [ErrWrongCluster] if the
// endpoints report different clusters. It waits only briefly for slow endpoints, so a mismatch
// found after Dial has returned is only logged.
//
// Unless Config.ClusterID is set, a Client of a URL moves on to a successor: a cluster that
// has started at the same addresses from the lost one's state. Views keep their revision, and reads wait
// for it until their deadline. Writes in progress fail, and locks are lost. Later writes fail
// with [ErrFenced], unless the cluster had stopped cleanly with everything uploaded.
//
// A Client of a namespace that evicts moves on too, and finds every value evicted. Its locks are lost,
// but it is never fenced. Its writes wait for the successor, except that one which the lost cluster may
// have applied fails with [ErrOutcomeUnknown].
//
// If the namespace of its URL is dropped, a Client opens its URL again in order to read. Its changes and flushes
// then fail with [ErrFenced], and so do the Readers, Listings and views that it has returned before.
//
// With a URL and no endpoints, Dial uses no cluster. The program must then import
// [github.com/kvd-io/kvd/client/local]. A token, TLS, a cluster ID or RequireRDMA without endpoints is [ErrInvalid].
//
// If AWS_ENDPOINT_URL or a similar setting names another service for the URL than the cluster uses, Dial logs a
// warning, or returns [ErrInvalid] for a writable Client. KVD_USE_CLUSTER_STORE=1 accepts the cluster's service.
//
// Other errors are [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
// [ErrDenied], [ErrNoRDMA] and, for a URL, [ErrOrigin].
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	const remedy = "set Config.Endpoints, which FromEnv takes from KVD_ENDPOINTS"
	full := core.Config{Config: cfg.unwrap(), Env: os.Getenv}
	switch {
	case len(cfg.Endpoints) > 0:
		core.WarnOfUnusableDevice(full)
		return newClient(core.Dial(ctx, full))
	case full.NamesCluster() || !core.IsURL(cfg.Namespace):
		return nil, fmt.Errorf("dial: %w; %s", kvd.ErrNoCluster, remedy)
	case core.DialLocal == nil:
		return nil, fmt.Errorf(`dial: %w; %s, or import _ "github.com/kvd-io/kvd/client/local" to use the URL without one`,
			kvd.ErrNoCluster, remedy)
	}
	c, release, err := core.DialLocal(ctx, full)
	if err != nil {
		return nil, fmt.Errorf("dial: %w", err)
	}
	return &Client{core: c, release: release}, nil
}

func newClient(c *core.Client, err error) (*Client, error) {
	if err != nil {
		return nil, err
	}
	return &Client{core: c}, nil
}

// Namespace returns the name of the Client's namespace.
func (c *Client) Namespace() string { return c.core.Namespace() }

// Prefix returns what the Client puts before each key. It is empty unless Config.Namespace is a URL inside
// the namespace's origin, and then ends in a slash.
//
// Errors, and descriptions of the whole namespace such as a [Job] or a [Backlog], have keys with the prefix.
func (c *Client) Prefix() string { return c.core.Prefix() }

// wrap returns the public form of a result of package core.
func wrap[Public ~struct{ core *Core }, Core any](value *Core, err error) (*Public, error) {
	if err != nil {
		return nil, err
	}
	return &Public{value}, nil
}
