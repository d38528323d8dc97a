package chunk

import (
	"sync"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minScan is the number of bytes from which neighboring reads are a scan; see Range.Scan.
	minScan = layout.ChunkSize / 2
	// maxDisorder is how many times its own size a read may be away from the previous one.
	maxDisorder = 4
	// scanReach is how far away it may be in any case, once a scan has begun.
	scanReach = layout.RunChunks * layout.ChunkSize
)

// A scanDetector tells a scan from reads of samples. The kernel sends a mount several reads of a scan at
// once, so they arrive only roughly in order. It is safe for concurrent use.
type scanDetector struct {
	mu    sync.Mutex
	end   int64 // of the latest read
	bytes int64 // read since the latest seek, not counting the first read
}

// observe records a read of size bytes at off.
func (d *scanDetector) observe(off, size int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	reach := maxDisorder * size
	if d.bytes >= minScan {
		reach = max(reach, scanReach)
	}
	distance := max(off-d.end, d.end-off)
	if d.end > 0 && distance <= reach {
		d.bytes += size
	} else {
		d.bytes = 0
	}
	d.end = off + size
}

// announce records that all bytes from off up to end will be read.
func (d *scanDetector) announce(off, end int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.bytes = end - off
	d.end = end
}

func (d *scanDetector) active() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.bytes >= minScan
}
