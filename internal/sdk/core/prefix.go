package core

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
)

// objectCheckTimeout keeps an outage of the origin from delaying Dial for long.
const objectCheckTimeout = time.Second

// objectCheckAge lets the ranks of a job share one check of their URL.
const objectCheckAge = 5 * time.Second

// IsURL reports whether a Config.Namespace is the URL of data instead of a name.
func IsURL(namespace string) bool { return objecturl.Is(namespace) }

// Namespace returns the name of the Client's namespace.
func (c *Client) Namespace() string { return c.latest().objects.Info().Name }

// Prefix returns what the Client puts before each key.
func (c *Client) Prefix() string { return string(cmp.Or(c.connected(), c).prefix) }

// objectKey returns the key of the object that the Client's URL could also name, and whether there is one.
func (c *Client) objectKey() ([]byte, bool) {
	if strings.HasSuffix(c.cfg.Namespace, "/") {
		return nil, false
	}
	return bytes.CutSuffix(c.prefix, []byte("/"))
}

// checkNotObject fails if it finds that the Client's URL names an object, which would otherwise pass for an
// empty directory.
func (c *Client) checkNotObject(ctx context.Context) error {
	key, ok := c.objectKey()
	if !ok {
		return nil
	}
	whole := *c
	whole.prefix = nil
	whole.objects = c.objects.ShareAbsences(objectCheckAge)
	if _, err := whole.Stat(ctx, key); err == nil {
		return fmt.Errorf("%w: %s names an object; use the URL of its directory, or add a slash if you mean a prefix",
			kvd.ErrInvalid, c.cfg.Namespace)
	}
	return nil
}

// EmptyRemedy returns advice for a caller that has found no objects with a prefix.
//
// A namespace that begins at the Client's URL cannot see an object of that name. For example, a
// grant on s3://b/model.bin creates a namespace for the directory s3://b/model.bin/, and
// checkNotObject then misses the file. The spelling may be right in that case.
func (c *Client) EmptyRemedy(prefix string) string {
	const checkSpelling = "check the spelling"
	origin, err := objecturl.Parse(c.Origin())
	if err != nil || c.Prefix()+prefix != "" {
		return checkSpelling
	}
	if _, name := origin.Split(); name == "" {
		return checkSpelling
	}
	return checkSpelling + "; if you mean a file of that name, use a token with a grant on the directory " +
		"that contains the file, because grants and namespaces cover only directories"
}

// fullPrefix returns a prefix of the caller's keys as one of the namespace's. It does not allocate unless
// the Client has a prefix.
func (c *Client) fullPrefix(prefix []byte) []byte {
	if len(c.prefix) == 0 {
		return prefix
	}
	return slices.Concat(c.prefix, prefix)
}

// fullKey is like fullPrefix for a key. An empty one stays empty, and so invalid.
func (c *Client) fullKey(key []byte) []byte {
	if len(key) == 0 {
		return key
	}
	return c.fullPrefix(key)
}

// ownKey is the inverse of fullKey.
func (c *Client) ownKey(key []byte) []byte { return bytes.TrimPrefix(key, c.prefix) }

// NestedURLs returns the boundaries that were inside the Client's namespace when it was opened by URL. A boundary is
// the URL of a grant or of a named namespace. It has a namespace of its own, through which alone it can be changed.
// The caller must not modify the result.
func (c *Client) NestedURLs() []string { return c.objects.Info().NestedURLs }

// GrantedURL returns the widest URL that contains the Client's URL and that its token could open when the Client
// was dialed. It returns "" if the token could open any URL.
func (c *Client) GrantedURL() string { return c.objects.Info().GrantedURL }

// CheckBoundary returns [kvd.ErrDenied] if key lies inside one of [Client.NestedURLs]. A node would refuse to change
// it, which is too late for a caller that buffers writes or makes several changes. It sends no request.
func (c *Client) CheckBoundary(key []byte) error {
	for _, boundary := range c.NestedURLs() {
		if bytes.HasPrefix(c.fullPrefix(key), c.prefixOfURL(boundary)) {
			return errBoundary(boundary)
		}
	}
	return nil
}

// CheckBoundaries is like [Client.CheckBoundary] for all keys with a prefix, whether they exist or not.
func (c *Client) CheckBoundaries(prefix []byte) error {
	for _, boundary := range c.NestedURLs() {
		if bytes.HasPrefix(c.prefixOfURL(boundary), c.fullPrefix(prefix)) {
			return errBoundary(boundary)
		}
	}
	return c.CheckBoundary(prefix)
}

// prefixOfURL returns the prefix of the namespace's keys under a URL inside its origin.
func (c *Client) prefixOfURL(url string) []byte {
	return []byte(strings.TrimPrefix(url, c.objects.Info().Origin))
}

func errBoundary(url string) error {
	return fmt.Errorf("%w: %s had its own namespace when this client opened a URL above it; to change it, "+
		"open or mount that URL, or one inside it", kvd.ErrDenied, url)
}

// SameLocation reports whether two Clients were opened in one namespace of one cluster, and have the same
// [Client.Prefix], [Client.GrantedURL] and [Client.NestedURLs].
func (c *Client) SameLocation(other *Client) bool {
	a, b := c.objects.Info(), other.objects.Info()
	sameNamespace := c.ClusterID() == other.ClusterID() && a.ID == b.ID
	return sameNamespace && a.Prefix == b.Prefix && a.GrantedURL == b.GrantedURL &&
		slices.Equal(a.NestedURLs, b.NestedURLs)
}
