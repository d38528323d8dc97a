package client

import (
	"bytes"
	"slices"
)

// Namespace returns the name of the Client's namespace.
func (c *Client) Namespace() string { return c.cluster.Namespace().Name }

// Prefix returns what the Client puts before each key. It is empty unless Config.Namespace is a URL inside
// the namespace's origin, and then ends in a slash.
//
// Errors, and descriptions of the whole namespace such as a [Job], a [Backlog] or a [RevisionInfo], have keys
// with the prefix. So do the keys for [Client.Resolve].
func (c *Client) Prefix() string { return string(c.prefix) }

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

// hasNoKey reports whether a listed item is the directory marker of the Client's prefix.
func hasNoKey(it Item) bool { return len(it.Key) == 0 }
