//go:build linux

// Command kvd-agent runs the Go SDK on behalf of the Python package, which ships and starts it.
package main

import (
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/frontend/agent"
)

func main() {
	if len(os.Args) == 2 && (os.Args[1] == "version" || os.Args[1] == "--version") {
		fmt.Printf("kvd-agent %s\ncommit %s\n", buildinfo.Version(), buildinfo.Commit())
		return
	}
	os.Exit(agent.Main())
}
