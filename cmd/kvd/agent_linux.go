package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/kvd-io/kvd/app/agent"
	"github.com/kvd-io/kvd/app/mount"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server"
)

const agentStopTimeout = 15 * time.Second

// runAgent runs an agent for the Python package that can embed nodes, and returns the exit code.
func runAgent() int { return agent.Main(embedForAgent) }

// embedForAgent is an agent.Embed. A job with other credentials may be using the URL's directory, so it takes
// the first that is free.
func embedForAgent(ctx context.Context, url string, writable bool, log *slog.Logger) (client.Config, func(), error) {
	e := &embeddedSettings{writable: writable}
	mountDir, err := e.dataDir(url)
	if err != nil {
		return client.Config{}, nil, fmt.Errorf("create the cache directory: %w", err)
	}
	for n := 1; ; n++ {
		e.dir = fmt.Sprintf("%s-python-%d", mountDir, n)
		node, err := e.start(ctx, url, mount.DefaultTTL(writable), os.Stderr)
		if errors.Is(err, server.ErrLocked) {
			continue
		}
		if err != nil {
			return client.Config{}, nil, err
		}
		for _, warning := range e.leftovers(url) {
			log.Warn(warning)
		}
		// No write that was acknowledged is left, and the next node discards any other.
		return node.client, func() { _ = node.stop(agentStopTimeout) }, nil
	}
}
