package client

import (
	"context"
	"crypto/tls"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Client reads and writes one namespace. It is safe for concurrent use. It does not retain keys or
// values after a call returns.
type Client struct{ core *core.Client }

// Close releases all locks and closes all connections. In-flight calls fail with [ErrClosed],
// [ErrUnavailable] or, for writes already sent, [ErrOutcomeUnknown].
func (c *Client) Close() error { return c.core.Close() }

// Origin returns the URL that the namespace caches, which ends in a slash, or "" if it is replicated.
//
// Reads in a cache namespace may wait for the origin. Only the context's deadline limits that wait;
// Config.CallTimeout applies only while no node responds.
func (c *Client) Origin() string { return c.core.Origin() }

// Writable reports whether the Client can write; see Config.Writable. Its token may still forbid them.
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
// Unless Config.ClusterID is set, a Client of a cache namespace moves on to a successor: a cluster that
// has started at the same addresses from the lost one's state. Views keep their revision, and reads wait
// for it until their deadline. Writes in progress fail, and locks are lost. Later writes fail
// with [ErrFenced], unless the cluster had stopped cleanly with everything uploaded.
//
// If its cache namespace is dropped, a Client opens its URL again in order to read. Its changes and flushes
// then fail with [ErrFenced], and so do the Readers, Listings and views that it has returned before.
//
// Other errors are [ErrInvalid], [ErrUnavailable], [ErrIncompatible], [ErrUnknownNamespace],
// [ErrDenied] and [ErrNoRDMA].
func Dial(ctx context.Context, cfg Config) (*Client, error) {
	return wrap[Client](core.Dial(ctx, core.Config{Config: cfg}))
}

// LoadTLS builds a TLS configuration from files. Any error that it returns matches [ErrInvalid].
func LoadTLS(f TLSFiles) (*tls.Config, error) { return core.LoadTLS(f) }

// FromEnv fills the unset fields of cfg from environment variables:
//
//   - KVD_ENDPOINTS is a comma-separated list of endpoints. The default is 127.0.0.1:7400, where
//     "kvd dev" listens.
//   - KVD_TOKEN or KVD_TOKEN_FILE provides the token.
//   - KVD_CA, KVD_CERT, KVD_KEY and KVD_SERVER_NAME enable TLS; see [TLSFiles].
//   - KVD_TLS=1 enables TLS with the system's root certificates.
func FromEnv(cfg Config) (Config, error) {
	full, err := core.FromEnv(core.Config{Config: cfg})
	return full.Config, err
}

// IsURL reports whether a Config.Namespace is the URL of data instead of a name.
func IsURL(namespace string) bool { return core.IsURL(namespace) }

// Namespace returns the name of the Client's namespace.
func (c *Client) Namespace() string { return c.core.Namespace() }

// Prefix returns what the Client puts before each key. It is empty unless Config.Namespace is a URL inside
// the namespace's origin, and then ends in a slash.
//
// Errors, and descriptions of the whole namespace such as a [Job], a [Backlog] or a [RevisionInfo], have keys
// with the prefix.
func (c *Client) Prefix() string { return c.core.Prefix() }

// Stats returns a snapshot of the Client's counters.
func (c *Client) Stats() Stats { return c.core.Stats() }

// Retryable reports whether a call that failed with err is safe to repeat and may succeed. It is
// false for [ErrOutcomeUnknown], since repeating the write could apply it twice.
func Retryable(err error) bool { return core.Retryable(err) }

// Cause describes why a request failed, for a caller that names the operation and the node itself. It
// returns the whole message of an error that has no such parts.
func Cause(err error) string { return core.Cause(err) }

// wrap returns the public form of a result of package core.
func wrap[Public ~struct{ core *Core }, Core any](value *Core, err error) (*Public, error) {
	if err != nil {
		return nil, err
	}
	return &Public{value}, nil
}
