package core

import (
	"bytes"
	"fmt"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Keys under a URL are paths, so whoever deletes, renames or copies the prefix "step-100" most likely means that
// directory, and not "step-1000" too. The Client does not guess. It refuses the prefix if the two meanings differ.

// ErrAmbiguousPrefix means that a prefix could be the name of a directory, but also stands for keys outside that
// directory. It wraps [kvd.ErrInvalid]. A front end adds to the message how to ask for a literal prefix.
var ErrAmbiguousPrefix = fmt.Errorf("%w prefix", kvd.ErrInvalid)

// A PrefixMode says how to read the prefix of the keys that a call changes.
type PrefixMode int

const (
	// UnambiguousPrefix makes the call fail with [ErrAmbiguousPrefix] before it changes anything, if the
	// namespace has an origin, and the prefix ends in a letter or digit and matches a key outside the directory
	// of that name.
	UnambiguousPrefix PrefixMode = iota
	// LiteralPrefix accepts any prefix.
	LiteralPrefix
)

// checkCopy returns [ErrAmbiguousPrefix] if the mode forbids a copy or rename of the listed items, which replaces
// the prefix src of their keys by dst. For example, replacing "step-100/" by "best" would create "bestmodel.pt".
func (m PrefixMode) checkCopy(items []kvd.Item, src, dst []byte) error {
	if err := m.check(items, src); err != nil {
		return err
	}
	if it := m.outsider(items, src, dst); it != nil {
		return errAmbiguousTarget(string(dst), string(it.Key), string(dst)+string(it.Key[len(src):]))
	}
	// The rest of each key begins with a slash, so replacing "step-100" by "best/" would create "best//model.pt".
	if len(items) > 0 && m.mayNameDirectory(src) && bytes.HasSuffix(dst, []byte("/")) {
		return errAmbiguousTarget(string(src), string(items[0].Key), string(dst)+string(items[0].Key[len(src):]))
	}
	return nil
}

func errAmbiguousTarget(prefix, source, target string) error {
	return fmt.Errorf("%w: %q would turn %q into %q; write %q for the directory",
		ErrAmbiguousPrefix, prefix, source, target, prefix+"/")
}

// mayNameDirectory reports whether a prefix could be meant as the name of a directory.
func (m PrefixMode) mayNameDirectory(prefix []byte) bool {
	last, _ := utf8.DecodeLastRune(prefix)
	return m != LiteralPrefix && unicode.In(last, unicode.Letter, unicode.Mark, unicode.Number)
}

// check returns [ErrAmbiguousPrefix] if the mode forbids a change of the items that a prefix matches.
func (m PrefixMode) check(items []kvd.Item, prefix []byte) error {
	if it := m.outsider(items, prefix, prefix); it != nil {
		return fmt.Errorf("%w: %q matches %q, which is outside the directory of that name; write %q for the directory",
			ErrAmbiguousPrefix, prefix, it.Key, string(prefix)+"/")
	}
	return nil
}

// outsider returns an item whose key, with name in place of the listed prefix, would be outside the directory of
// that name. It returns nil if there is none, or if name is meant literally.
func (m PrefixMode) outsider(items []kvd.Item, listed, name []byte) *kvd.Item {
	if !m.mayNameDirectory(name) {
		return nil
	}
	for i, it := range items {
		if !bytes.HasPrefix(it.Key[len(listed):], []byte("/")) {
			return &items[i]
		}
	}
	return nil
}
