//go:build linux

// Command kvd-agent runs the Go SDK on behalf of the Python package, which ships and starts it.
package main

import (
	"os"

	"github.com/kvd-io/kvd/internal/frontend/agent"
)

func main() { os.Exit(agent.Main()) }
