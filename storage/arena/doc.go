// Package arena manages the registered memory that clients read with one-sided operations: control
// records, objects and index tables. Package layout defines their format.
//
// Clients may read any word at any time, in any order, without the arena's knowledge. Every update
// is therefore a sequence of atomic stores in which each intermediate state is safe to observe.
// DESIGN.md lists the sequences and explains why they are correct.
//
// A Namespace owns regions of registered memory, divided into 4 KiB pages. A run of pages holds
// either an index table or a slab of equal-sized blocks for objects.
//
// This package is not public: it may change in any release.
package arena
