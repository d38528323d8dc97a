// Package chaos enables deliberately broken variants of kvd. Each violates one rule that
// consistency depends on, to prove that the tests detect the violation.
//
// Variants require the chaos build tag. Without it Broken is always false, and the compiler removes
// the hooks. A hook that creates a closure must check Enabled first, so that no variable escapes to
// the heap in normal builds.
//
// Enable variants with Break or with a comma-separated list in KVD_CHAOS_BREAK. An unknown name
// causes a panic at startup. See docs/design/testing.md.
package chaos
