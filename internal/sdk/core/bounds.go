package core

import (
	"bytes"
	"slices"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// Origins can only list the keys with a prefix that come after a given one. A listing with other bounds
// therefore asks for slightly more than it needs, and clips the pages before it reads any value.

// narrow makes q select as few keys outside the bounds of o as it can.
func (c *Client) narrow(q *object.Query, o ListOption) {
	start := c.fullKey(o.startAt)
	hasOrigin := c.Origin() != ""
	if bytes.Compare(start, q.StartAfter) > 0 {
		if hasOrigin {
			q.StartAfter = nameBefore(start)
		} else {
			q.StartAfter = keyBefore(start)
		}
	}
	// A longer prefix would change what a delimiter groups, and might end inside a character.
	if hasOrigin || len(q.Delimiter) > 0 {
		return
	}
	if shared := commonPrefix(start, c.fullKey(o.endBefore)); bytes.HasPrefix(shared, q.Prefix) {
		q.Prefix = shared
	}
}

// clip returns the items of a page that are within the bounds of o, and whether later pages have none.
func (c *Client) clip(page []object.Item, o ListOption) (within []object.Item, ended bool) {
	compare := func(it object.Item, key []byte) int { return bytes.Compare(c.ownKey(it.Key), key) }
	if len(o.endBefore) > 0 {
		end, _ := slices.BinarySearchFunc(page, o.endBefore, compare)
		ended = end < len(page)
		page = page[:end]
	}
	start, _ := slices.BinarySearchFunc(page, o.startAt, compare)
	return page[start:], ended
}

// keyBefore returns the greatest possible key that is less than key, which must not be empty.
func keyBefore(key []byte) []byte {
	last := len(key) - 1
	if key[last] == 0 {
		return key[:last]
	}
	padding := bytes.Repeat([]byte{0xff}, max(kvd.MaxKeySize-len(key), 0))
	return slices.Concat(key[:last], []byte{key[last] - 1}, padding)
}

// nameBefore returns a name just before name, which must not be empty. It is for origins, which accept only
// short names in UTF-8.
func nameBefore(name []byte) []byte {
	last, size := utf8.DecodeLastRune(name)
	before := slices.Clone(name[:len(name)-size])
	if last <= ' ' || last == utf8.RuneError || utf16.IsSurrogate(last-1) { // no character may precede it
		return before
	}
	return utf8.AppendRune(utf8.AppendRune(before, last-1), utf8.MaxRune)
}

func commonPrefix(a, b []byte) []byte {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return a[:n]
}
