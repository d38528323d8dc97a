package chunk

import (
	"slices"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minScan is the number of bytes from which neighboring reads are a scan.
	minScan = layout.ChunkSize / 2
	// maxDisorder is how many times its own size a read may be away from the previous one.
	maxDisorder = 4
	// scanReach is how far away it may be in any case, once a scan has begun.
	scanReach = layout.RunChunks * layout.ChunkSize
	// recentReads is the number of reads that are remembered, to recognize scans that take turns.
	recentReads = 32
)

// An access says how a read relates to the earlier ones.
type access uint8

const (
	// accessSample is one of a short run of neighboring reads. A mapped sample can take several.
	accessSample access = iota
	// accessScan is a read at the start of the value, or one of a run of neighboring reads that began
	// there or has reached minScan. It may go through the host's node.
	accessScan
	// accessRandom is a read that continues no recent one. The rest of its chunks is unlikely to be
	// read soon, so a miss need not load it.
	accessRandom
)

// A scanDetector tells a scan from reads of samples. The kernel sends a mount several reads of a scan at
// once, so they arrive only roughly in order.
type scanDetector struct {
	end    int64 // of the latest read
	bytes  int64 // read since the latest seek, not counting the first read
	sought bool  // the current run of reads began with a seek

	ends  [recentReads]int64 // of the latest reads, as a ring
	reads uint
}

// observe records a read of size bytes at off, and classifies it.
func (d *scanDetector) observe(off, size int64) access {
	reach := maxDisorder * size
	if d.bytes >= minScan {
		reach = max(reach, scanReach)
	}
	distance := max(off-d.end, d.end-off)
	near := d.end > 0 && distance <= reach
	if near {
		d.bytes += size
	} else {
		d.bytes = 0
	}
	d.sought = off > 0 && (d.sought || !near)
	continues := near || slices.Contains(d.ends[:], off)
	d.end = off + size
	d.ends[d.reads%recentReads] = d.end
	d.reads++
	switch {
	case !d.sought || d.bytes >= minScan:
		return accessScan
	case continues:
		return accessSample
	}
	return accessRandom
}

// announce records that all bytes from off up to end will be read.
func (d *scanDetector) announce(off, end int64) {
	d.bytes = end - off
	d.end = end
}

// active reports whether the current run of reads has reached minScan.
func (d *scanDetector) active() bool { return d.bytes >= minScan }
