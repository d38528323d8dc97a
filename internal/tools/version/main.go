// Command version prints the version and the commit that Go gives to a build of this clone. The
// Python package takes its version from here. Run it with go run -buildvcs=true.
package main

import (
	"fmt"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
)

func main() { fmt.Println(buildinfo.Complete(buildinfo.NoVersion, buildinfo.NoCommit)) }
