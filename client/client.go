package client

import (
	"context"
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys
// or values after a call returns, so the caller may then reuse their buffers.
type Client struct {
	core    *core.Client
	release func() // of the local cache; nil with a cluster, and in a view
}

func init() { core.Unwrap = func(c any) *core.Client { return c.(*Client).core } }

// Close waits until the origin has the Client's own writes and deletes, and logs its progress if
// that takes more than a second. It then releases all of the Client's locks and closes all of its
// connections. Calls that are in flight fail with [ErrClosed] or [ErrUnavailable], or with
// [ErrOutcomeUnknown] if they are writes that have already been sent.
//
// A program that saves to a bucket must check the error. Close fails as [Client.Flush] does if an
// upload cannot succeed, and with ErrUnavailable after two minutes without progress. The cluster
// then keeps uploading. Close does not wait during a panic, or if the environment has
// KVD_WAIT_FOR_UPLOADS=0. To limit the wait, use [Client.Shutdown].
func (c *Client) Close() error { return c.Shutdown(context.Background()) }

// Origin returns the URL that the namespace caches, such as "s3://bucket/data/". The URL always
// ends in a slash. Origin returns "" if the namespace has no origin.
//
// In a namespace with an origin, a read may have to wait for the origin. Only the context's
// deadline limits this wait. Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.core.Origin() }

// Writable reports whether the Client can write; see Config.Writable. Even if Writable returns
// true, the Client's token may lack the permission to write.
func (c *Client) Writable() bool { return c.core.Writable() }

// Dial connects to a cluster, and returns a Client as soon as one node has accepted a session. The
// Client connects to each other node when a call first needs that node. Dial retries nodes that are
// slow, overloaded or starting, with jittered backoff, until ctx is done or Config.DialTimeout
// expires. It fails immediately if every endpoint refuses the connection or rejects the client.
//
// The Client is bound to the cluster that Config.ClusterID names or, if ClusterID is empty, to the
// cluster that the endpoints report. Nodes of any other cluster reject the Client's requests. Dial
// returns [ErrWrongCluster] if the endpoints report different clusters. However, Dial waits only
// briefly for slow endpoints. If a slow endpoint reports another cluster after Dial has returned,
// the Client only logs the mismatch.
//
// A lost cluster can be replaced by a successor, which is a new cluster that has started at the
// same addresses from the lost cluster's saved state. Unless Config.ClusterID is set, a Client of a
// URL switches to the successor. Views keep their revision, and reads wait for the successor until
// their deadline. Writes that are in progress fail, and locks are lost. Later writes fail with
// [ErrFenced], unless the old cluster had uploaded everything and stopped cleanly.
//
// A Client of a namespace that evicts also switches to the successor, where it finds that every
// value has been evicted. Its locks are lost, but it never gets ErrFenced. Its writes wait for the
// successor, except that a write which the lost cluster may have applied fails with
// [ErrOutcomeUnknown].
//
// If the namespace that serves a Client's URL is dropped, the Client opens the URL again so that it
// can continue to read. Its writes, deletes and flushes then fail with [ErrFenced]. The Readers,
// Listings and views that it returned before the drop also fail with ErrFenced.
//
// If Config.Namespace is a URL and there are no endpoints, Dial uses no cluster. The program must
// then import [github.com/kvd-io/kvd/client/local]. Dial returns [ErrInvalid] if cfg has no
// endpoints but has a setting that only a cluster can satisfy: a token, TLS, a cluster ID or
// RequireRDMA.
//
// The process's environment may name another storage service for the URL than the cluster uses. For
// example, AWS_ENDPOINT_URL may point to a MinIO server while the cluster uses Amazon S3. Dial then
// returns [ErrInvalid]. Set KVD_USE_CLUSTER_STORE=1 to accept the cluster's service.
//
// Dial can also return [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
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

// Prefix returns the prefix that the Client adds to each key. The prefix is empty unless
// Config.Namespace is a URL inside the namespace's origin, in which case it ends in a slash. For
// example, if the origin is s3://b/data/ and the Client has opened s3://b/data/train, the prefix is
// "train/".
//
// Keys include the prefix when they appear in errors, or in descriptions of the whole namespace
// such as a [Job] or a [Backlog].
func (c *Client) Prefix() string { return c.core.Prefix() }

// wrap returns the public form of a result of package core.
func wrap[Public ~struct{ core *Core }, Core any](value *Core, err error) (*Public, error) {
	if err != nil {
		return nil, err
	}
	return &Public{value}, nil
}
