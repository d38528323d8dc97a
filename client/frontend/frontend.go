// Package frontend has the calls that only kvd's own front ends need: the mount, the S3 endpoint,
// the Python agent and kvctl.
//
// This package is not public: it may change in any release.
package frontend

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/stack"
)

// AwaitCredentials makes later calls of the Client and its views treat [client.ErrUnauthenticated] and
// [client.ErrOriginCredentials] like an outage: they log a warning, and wait until the credentials are renewed
// or their time is up. Call it once the credentials have worked, so that a mistake still fails at once.
func AwaitCredentials(c *client.Client) {
	layers := stack.Of(c)
	if layers.Direct != nil {
		layers.Direct.AwaitCredentials()
		return
	}
	layers.Cluster.Renewal().Enable()
}

// A GrantWatch says when to replace a Client of a URL with a new one, because its token has other grants.
type GrantWatch = session.GrantWatch

// WatchGrants follows the grants of a Client of a cluster. With [AwaitCredentials], its calls then also wait while
// its token does not grant what it has opened. WatchGrants must be called at most once for a Client.
func WatchGrants(c *client.Client) GrantWatch { return stack.Of(c).Cluster.WatchGrants() }

// Unconfined reports whether the origin is a directory, and the cluster follows symbolic links that
// leave it. Whoever can create a link there and read through this Client can then read any file
// that the cluster's user can, so a program must not serve such a namespace to other users.
func Unconfined(c *client.Client) bool { return stack.Of(c).Objects.Info().Unconfined }

// Immutable reports whether the namespace lets each key be written only once.
func Immutable(c *client.Client) bool { return stack.Of(c).Objects.Info().Immutable }

// CheckKey returns the error with which a put of key would fail because of the key itself, such as
// [client.ErrKeyTooLong] or [client.ErrInvalidKey], or because the namespace is read-only. It sends no request.
func CheckKey(c *client.Client, key []byte) error {
	layers := stack.Of(c)
	return layers.Objects.CheckPut(layers.Key(key))
}

// Reopen makes c and its views count as dialed now, for a new user of a shared Client. See
// [client.Config.TTL].
func Reopen(c *client.Client) { stack.Of(c).Objects.Reopen() }

// ResumeFromRecords prepares a new writable Client for a job that resumes in a directory, which is empty or
// ends in a slash. If the origin is down and the directory has dirty changes, c then shows only what was written
// through the cluster there, instead of waiting. In that case, c's writes conflict with any other program's
// object that it has not read.
func ResumeFromRecords(ctx context.Context, c *client.Client, dir string) error {
	return stack.Of(c).Objects.ResumeFromRecords(ctx, c.Prefix()+dir)
}

// CacheListings returns a view of a cache namespace that reuses for maxAge what the origin has said about
// which keys exist: absences, and the first 1000 items of each prefix that ends in a slash. If the Client
// [client.Client.WritesBack], that also goes for Stat, and these calls treat a second of silence as an outage.
//
// The view never misses a write to the namespace. It shares c's connections, so close only c.
func CacheListings(c *client.Client, maxAge time.Duration) *client.Client {
	objects := stack.Of(c).Objects.CacheListings(maxAge)
	return stack.View(c, objects).(*client.Client)
}

// IsWritten reports whether c has noticed that some client writes to the directory of a key with the given
// prefix. It sends no request.
func IsWritten(c *client.Client, prefix string) bool {
	return stack.Of(c).Objects.IsWritten(c.Prefix() + prefix)
}

// CheckWritten is like [IsWritten], but asks the cluster. If it returns true, a revision can lack what
// [client.Client.List] shows.
func CheckWritten(ctx context.Context, c *client.Client, prefix string) (bool, error) {
	return stack.Of(c).Objects.CheckWritten(ctx, c.Prefix()+prefix)
}

// WithJobTrace returns a context whose calls invoke advanced whenever a job that they wait for, such as
// a listing of the origin, has made progress. advanced must not block.
func WithJobTrace(ctx context.Context, advanced func()) context.Context {
	return revision.WithJobTrace(ctx, advanced)
}

// ClusterID returns the ID of the cluster that the Client is bound to, or "" if there is none.
func ClusterID(c *client.Client) string {
	layers := stack.Of(c)
	if layers.Direct != nil {
		return ""
	}
	return layers.Cluster.ID()
}

// NestedURLs returns the directories inside the origin of a Client that was opened by URL, at which another
// namespace may begin to serve its token's URLs. Only a Client of such a directory sees the dirty changes there.
// The caller must not modify the result.
func NestedURLs(c *client.Client) []string { return stack.Of(c).Objects.Info().NestedURLs }
