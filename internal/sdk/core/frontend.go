package core

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// AwaitCredentials makes later calls of the Client and its views treat [kvd.ErrUnauthenticated] and
// [kvd.ErrOriginCredentials] like an outage: they log a warning, and wait until the credentials are renewed
// or their time is up. Call it once the credentials have worked, so that a mistake still fails at once.
func (c *Client) AwaitCredentials() { c.backend.awaitCredentials() }

// A GrantWatch says when to replace a Client of a URL with a new one, because its token has other grants.
type GrantWatch = session.GrantWatch

// WatchGrants follows the grants of a Client of a cluster. With [Client.AwaitCredentials], its calls then also wait
// while its token does not grant what it has opened. WatchGrants must be called at most once for a Client.
func (c *Client) WatchGrants() GrantWatch {
	layers, err := c.backend.layers()
	if err != nil {
		return GrantWatch{}
	}
	return layers.Cluster.WatchGrants()
}

// Unconfined reports whether the origin is a directory, and the cluster follows symbolic links that
// leave it. Whoever can create a link there and read through this Client can then read any file
// that the cluster's user can, so a program must not serve such a namespace to other users.
func (c *Client) Unconfined() bool { return c.objects.Info().Unconfined }

// Immutable reports whether the namespace lets each key be written only once.
func (c *Client) Immutable() bool { return c.objects.Info().Immutable }

// CheckKey returns the error with which a put of key would fail because of the key itself, such as
// [kvd.ErrKeyTooLong] or [kvd.ErrInvalidKey], or because the namespace is read-only. It sends no request.
func (c *Client) CheckKey(key []byte) error {
	return c.objects.CheckPut(c.fullKey(key))
}

// Reopen makes c and its views count as dialed now, for a new user of a shared Client. See
// [Config.TTL].
func (c *Client) Reopen() { c.objects.Reopen() }

// ResumeFromRecords prepares a new writable Client for a job that resumes in a directory, which is empty or
// ends in a slash. If the origin is down and the directory has dirty changes, c then shows only what was written
// through the cluster there, instead of waiting. In that case, c's writes conflict with any other program's
// object that it has not read.
func (c *Client) ResumeFromRecords(ctx context.Context, dir string) error {
	return c.objects.ResumeFromRecords(ctx, c.Prefix()+dir)
}

// CacheListings returns a view of a cache namespace that reuses for maxAge what the origin has said about
// which keys exist: absences, and the first 1000 items of each prefix that ends in a slash. If the Client
// [Client.WritesBack], that also goes for Stat, and these calls treat a second of silence as an outage.
//
// The view never misses a write to the namespace. It shares c's connections, so close only c.
func (c *Client) CacheListings(maxAge time.Duration) *Client {
	view := *c
	view.objects = c.objects.CacheListings(maxAge)
	return &view
}

// IsWritten reports whether c has noticed that some client writes to the directory of a key with the given
// prefix. It sends no request.
func (c *Client) IsWritten(prefix string) bool {
	return c.objects.IsWritten(c.Prefix() + prefix)
}

// CheckWritten is like [Client.IsWritten], but asks the cluster. If it returns true, a revision can lack what
// [Client.List] shows.
func (c *Client) CheckWritten(ctx context.Context, prefix string) (bool, error) {
	return c.objects.CheckWritten(ctx, c.Prefix()+prefix)
}

// WithJobTrace returns a context whose calls invoke advanced whenever a job that they wait for, such as
// a listing of the origin, has made progress. advanced must not block.
func WithJobTrace(ctx context.Context, advanced func()) context.Context {
	return revision.WithJobTrace(ctx, advanced)
}

// ClusterID returns the ID of the cluster that the Client is bound to, or "" if there is none.
func (c *Client) ClusterID() string {
	layers, err := c.backend.layers()
	if err != nil {
		return ""
	}
	return layers.Cluster.ID()
}

// NestedURLs returns the directories inside the origin of a Client that was opened by URL, at which another
// namespace may begin to serve its token's URLs. Only a Client of such a directory sees the dirty changes there.
// The caller must not modify the result.
func (c *Client) NestedURLs() []string { return c.objects.Info().NestedURLs }
