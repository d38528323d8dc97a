package sim

import (
	"time"

	"github.com/kvd-io/kvd/server"
)

const (
	// largeChunkSize is the chunk size in bytes when Options.Large is set. Values then have up to
	// three chunks.
	largeChunkSize = 8200
	// largeGrace is how long unreferenced chunks are kept. It is shorter than an operation's
	// timeout, so that garbage collection races with readers and writers.
	largeGrace = 41 * time.Millisecond
)

var sweepChunksTask = task{"sweep chunks", (*server.Core).Sweep}
