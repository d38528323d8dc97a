// Package testutil provides shared test helpers. It imports no package of the product, so any test
// can use it.
package testutil

import _ "github.com/kvd-io/kvd/test/framework/testenv" // Tests ignore the caller's environment.
