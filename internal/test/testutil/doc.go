// Package testutil provides shared test helpers. It imports no other kvd package, so any test can
// use it.
package testutil
