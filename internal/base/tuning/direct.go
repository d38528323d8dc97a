package tuning

import (
	"context"

	"github.com/kvd-io/kvd/storage/origin"
)

// Direct makes a client write straight to an origin instead of dialing a cluster. The caller supplies
// the store, so that the SDK does not link the libraries of the cloud providers.
type Direct struct {
	// Store has the client's URL.
	Store origin.Store
	// SpoolDir and Changed are as in origin.DirectConfig.
	SpoolDir string
	Changed  func(key string)
	// Check makes Dial fail unless it can write a test object.
	Check bool
	// DialCache returns a *client.Client, which this package cannot name, that reads the URL through
	// the local cache. It is called when that is first needed, and the direct client closes the result.
	DialCache func(context.Context) (any, error)
}

type sizeKey struct{}

// WithExpectedSize returns the context for a Writer that will probably get the given number of bytes.
// Only a direct client needs to know that beforehand; see origin.StreamOptions.
func WithExpectedSize(ctx context.Context, size int64) context.Context {
	return context.WithValue(ctx, sizeKey{}, size)
}

// ExpectedSize returns the size that was passed to WithExpectedSize, or zero.
func ExpectedSize(ctx context.Context) int64 {
	size, _ := ctx.Value(sizeKey{}).(int64)
	return size
}

type rewindKey struct{}

// WithRewind returns the context for a Writer whose caller may call Rewind and then read or change
// any byte. Only a direct client needs to know that beforehand; see origin.StreamOptions.
func WithRewind(ctx context.Context) context.Context {
	return context.WithValue(ctx, rewindKey{}, true)
}

// MayRewind reports whether ctx derives from a result of WithRewind.
func MayRewind(ctx context.Context) bool { return ctx.Value(rewindKey{}) != nil }
