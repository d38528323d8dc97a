package cliflags

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/shellword"
)

// Kvctl returns the start of a kvctl command for a namespace or URL, ready for a shell.
func Kvctl(namespace string) string { return "kvctl -n " + shellword.Quote(namespace) }

// WithRemedy adds to err, which may be nil, what the user of a command can do about it. Nodes and the SDK leave
// that to it where the remedy depends on flags, or on the namespace or URL by which the user has named the data.
func WithRemedy(err error, namespace string) error {
	switch {
	case errors.Is(err, kvd.ErrNoCluster):
		return fmt.Errorf("%w; set KVD_ENDPOINTS, such as with the export line that kvd dev prints; "+
			"without a cluster, URLs use the local cache, which kvd status shows", err)
	case errors.Is(err, kvd.ErrUnauthenticated):
		return fmt.Errorf(
			"%w; check --token-file, KVD_TOKEN_FILE or KVD_TOKEN, and the client's certificate if it needs one", err)
	case errors.Is(err, kvd.ErrNotListed):
		return fmt.Errorf("%w; name a revision that has it, or none", err)
	case errors.Is(err, kvd.ErrUnknownRevision) && !errors.Is(err, kvd.ErrNoRevision):
		return fmt.Errorf("%w; see %s revisions, or name a revision file by a path with a slash", err, Kvctl(namespace))
	}
	return err
}

// OutageRemedy says how to read a URL during an outage of its origin, which only reads of a revision never ask.
func OutageRemedy(rawURL string) string {
	return fmt.Sprintf("to read what is cached without the bucket, run kvctl revisions %s and pass one to --revision",
		shellword.Quote(rawURL))
}
