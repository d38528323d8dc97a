package engine

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
)

// An opaque holds one of Pebble's objects without naming its type.
//
// No struct field or method signature of this package names a type of package pebble or sstable. If one
// did, the compiler would follow it from every package that uses the engine, directly or not, and
// instantiate Pebble's generic containers again in each. That costs a second for each of about
// forty packages, and again for their tests. The functions below recover the types.
type opaque any

// asDB returns the database in o, or nil if there is none.
func asDB(o opaque) *pebble.DB {
	db, _ := o.(*pebble.DB)
	return db
}

// asIter returns the iterator in o, or nil if there is none.
func asIter(o opaque) *pebble.Iterator {
	it, _ := o.(*pebble.Iterator)
	return it
}

func asBatch(o opaque) *pebble.Batch { return o.(*pebble.Batch) }

func asTableWriter(o opaque) *sstable.Writer { return o.(*sstable.Writer) }
