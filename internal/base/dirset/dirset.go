// Package dirset implements a set of directories that stays small by becoming less exact.
//
// A directory is a prefix of keys that is empty or ends in a slash.
package dirset

import (
	"slices"
	"strings"
)

// maxBytes limits the total length of a set's entries, because clients fetch sets with each batch of reads.
const maxBytes = 4 << 10

const treeSuffix = "*"

// A Set is a sorted list of entries. The entry "a/" stands for the keys directly in that directory, and "a/*"
// for its tree, which is all keys with that prefix. Methods never modify a set.
type Set []string

// Dir returns the directory of a key. That of a key that ends in a slash is the key itself.
func Dir(key string) string { return key[:strings.LastIndexByte(key, '/')+1] }

// Ancestors returns the directories that contain a key, from the empty one to Dir(key).
func Ancestors(key string) []string {
	dirs := []string{""}
	for i := range len(key) {
		if key[i] == '/' {
			dirs = append(dirs, key[:i+1])
		}
	}
	return dirs
}

// TreeOf returns the entry that stands for the tree of a directory.
func TreeOf(dir string) string { return dir + treeSuffix }

// covers reports whether the entry outer stands for all the keys of the entry inner.
func covers(outer, inner string) bool {
	dir, isTree := strings.CutSuffix(outer, treeSuffix)
	return outer == inner || (isTree && strings.HasPrefix(inner, dir))
}

func (s Set) covers(entry string) bool {
	return slices.ContainsFunc(s, func(outer string) bool { return covers(outer, entry) })
}

// Contains reports whether the set contains a key.
func (s Set) Contains(key string) bool { return len(s) > 0 && s.covers(Dir(key)) }

// ContainsAll reports whether s contains every key that other does.
func (s Set) ContainsAll(other Set) bool {
	return !slices.ContainsFunc(other, func(entry string) bool { return !s.covers(entry) })
}

// Overlaps reports whether the set contains any key with a prefix.
func (s Set) Overlaps(prefix string) bool {
	isUnder := func(entry string) bool { return strings.HasPrefix(Dir(entry), prefix) }
	return s.Contains(prefix) || slices.ContainsFunc(s, isUnder)
}

// Under returns the part of the set that lies in a directory's tree.
func (s Set) Under(dir string) Set { return s.Rebase("", dir).Rebase(dir, "") }

// Rebase takes a set of keys that are relative to the directory from, and returns those under the directory to,
// relative to that.
func (s Set) Rebase(from, to string) Set {
	var rebased Set
	for _, entry := range s {
		if covers(from+entry, to+treeSuffix) {
			return Set{treeSuffix}
		}
		if relative, ok := strings.CutPrefix(from+entry, to); ok {
			rebased = append(rebased, relative)
		}
	}
	return rebased
}

// Union returns a set with the keys of both. If that would be too large, the closest neighbors are replaced by
// the tree of their common ancestor.
func (s Set) Union(other Set) Set {
	for _, entry := range other {
		s = s.with(entry)
	}
	for len(s) > 1 && s.bytes() > maxBytes {
		s = s.with(s.deepestCommonAncestor() + treeSuffix)
	}
	return s
}

// Intersect returns the set of exactly the keys that are in both.
func (s Set) Intersect(other Set) Set {
	var both Set
	for _, entry := range slices.Concat(s, other) {
		if s.covers(entry) && other.covers(entry) {
			both = both.with(entry)
		}
	}
	return both
}

// Without returns the entries of s that have a key which other lacks.
func (s Set) Without(other Set) Set { return slices.DeleteFunc(slices.Clone(s), other.covers) }

// Tree returns the smallest single tree that contains a set, which must not be empty.
func (s Set) Tree() Set {
	var tree Set
	for _, dir := range Ancestors(s[0]) {
		if candidate := (Set{dir + treeSuffix}); candidate.ContainsAll(s) {
			tree = candidate
		}
	}
	return tree
}

func (s Set) with(entry string) Set {
	if s.covers(entry) {
		return s
	}
	s = slices.DeleteFunc(slices.Clone(s), func(inner string) bool { return covers(entry, inner) })
	i, _ := slices.BinarySearch(s, entry)
	return slices.Insert(s, i, entry)
}

func (s Set) bytes() (total int) {
	for _, entry := range s {
		total += len(entry)
	}
	return total
}

// deepestCommonAncestor returns the deepest directory whose tree has more than one entry.
func (s Set) deepestCommonAncestor() string {
	deepest := ""
	maxDepth := 0
	for i := 1; i < len(s); i++ {
		for depth, dir := range Ancestors(s[i-1]) {
			if depth > maxDepth && strings.HasPrefix(s[i], dir) {
				deepest = dir
				maxDepth = depth
			}
		}
	}
	return deepest
}
