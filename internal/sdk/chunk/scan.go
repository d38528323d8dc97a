package chunk

import (
	"slices"

	"github.com/kvd-io/kvd/storage/layout"
)

// Telling scans from samples
//
// Few programs that read a whole file read it in order. A zip reader visits the end of each archive before
// its contents, and a PyTorch checkpoint has one archive for each tensor. Tensors that were saved by size are
// loaded by name, from several places in turn. Threads fault in parts of a mapped file at once. All of these
// seek constantly, but the bytes that they have read soon form a few long intervals. Random samples form many
// intervals of similar lengths.
//
// A scanDetector therefore merges the latest reads into intervals, whatever their order. An interval is a
// scan if it is long, and fewer than maxScans others are comparable in length. Any other interval is a sample.
// A large sample is worth reading ahead too, but only for as long as each read begins where the previous one
// has ended.
//
// A reader that skips forward by recurring distances, as the safetensors library does, is a scan
// too if one connection could transfer each gap within the origin's latency. Python reads a large
// value in blocks, of which the first would look like a sample, so it announces where its read ends
// (Stream.Expect).
//
// Three alternatives were rejected. Fetching a large block after every seek, as s3fs does, would
// make samples and columns fetch many times their size. One read-ahead that tolerates short seeks
// is not enough, because a tensor can exceed any distance, and a checkpoint needs several scans. If
// only the nodes read ahead, a full cache could decline the chunks, and would then fetch them
// twice.

const (
	// minScan is the growth from which a leading interval is a scan, and from which
	// sequential reads elsewhere are read ahead.
	minScan = layout.ChunkSize / 2
	// minInnerScan is the growth from which any other interval is a scan. It exceeds most samples, of which
	// the first few have no others to be compared with.
	minInnerScan = layout.RunChunks * layout.ChunkSize
	// maxScans is the number of scans of similar length that can take turns.
	maxScans = 8
	// comparableRatio is how many times shorter than an interval a comparable one may be.
	comparableRatio = 8
	// maxIntervals is the number of intervals that are remembered.
	maxIntervals = 64
	// maxDisorder is how many times its own size a read may be ahead of an interval that it continues. The
	// kernel sends a mount several reads at once, and none for the pages that it has.
	maxDisorder = 4
	// minSkips is the number of short forward seeks in a row from which their gaps may count as read.
	minSkips = 6
	// gapTolerance is how much the gaps between records of one size differ, because a mount reads whole pages.
	gapTolerance = 4 << 10
)

// An access says how a read relates to the earlier ones.
type access uint8

const (
	// accessSample is one of a few neighboring reads. A mapped sample can take several.
	accessSample access = iota
	// accessScan is a read of a scan or a large sample. It may go through the host's node.
	accessScan
	// accessRandom is a read that continues no recent one. The rest of its chunks is unlikely to be
	// read soon, so a miss need not load it.
	accessRandom
)

// An interval is a range of a value that has been read, apart from small gaps.
type interval struct {
	start, end int64
	first      int64 // size of the read at start, which says nothing about what will follow
}

func (v interval) length() int64 { return v.end - v.start }

// growth returns the number of bytes after the first read.
func (v interval) growth() int64 { return v.length() - v.first }

// leading reports whether at most a header precedes the interval, as when a program reads a whole file.
func (v interval) leading() bool { return v.start < layout.ChunkSize }

func (v interval) contains(start, end int64) bool { return v.start <= start && end <= v.end }

// merge returns the union of two intervals, if one continues the other. A read in the middle of
// an interval begins a new one, as it must for a second pass, or for samples that follow a scan.
func (v interval) merge(w interval) (union interval, ok bool) {
	if w.start < v.start {
		v, w = w, v
	}
	shorter := min(v.length(), w.length())
	longer := max(v.length(), w.length())
	gap := w.start - v.end
	inMiddle := w.end <= v.end && gap < -layout.ChunkSize
	if inMiddle || gap > min(maxDisorder*shorter, longer/2, layout.ChunkSize) {
		return interval{}, false
	}
	v.end = max(v.end, w.end)
	return v, true
}

// A pattern is what a scanDetector has concluded from a read.
type pattern struct {
	interval          // that the read is now part of
	access     access // of the read
	seek       bool   // it does not begin where the previous read has ended
	advance    int64  // its size, plus any gap that counts as read
	sequential int64  // see scanDetector.sequential
	scanned    int64  // growth of the interval if that is a scan, and otherwise zero
}

// A strideDetector recognizes a reader that visits each record of a file in turn, as one does that maps a
// model's tensors before it reads them. Samples in sorted order also skip forward, but by random distances,
// whereas records have few sizes. Only the first seeks from the start of a value are compared, because a long
// series of samples would sooner or later look regular. The zero value is ready for use.
type strideDetector struct {
	ruledOut bool    // the reader has begun elsewhere, or has gone back
	gaps     []int64 // of the first minSkips seeks
	repeats  int     // how many of those equal an earlier one
	skips    int     // short seeks since the latest long one
}

// observe records a read at off after one that ended at pos, and reports whether the gap counts as read.
func (d *strideDetector) observe(pos, off, maxSkip int64) bool {
	gap := off - pos
	if gap < 0 || (pos == 0 && off > 0) {
		d.ruledOut = true
	}
	if d.ruledOut || gap == 0 {
		return false
	}
	if len(d.gaps) < minSkips {
		equal := func(earlier int64) bool { return max(gap-earlier, earlier-gap) <= gapTolerance }
		if slices.ContainsFunc(d.gaps, equal) {
			d.repeats++
		}
		d.gaps = append(d.gaps, gap)
	}
	d.skips++
	if gap > maxSkip {
		d.skips = 0
	}
	return d.skips >= minSkips && d.repeats >= minSkips/2
}

// A scanDetector tells scans from samples. The zero value is ready for use.
type scanDetector struct {
	intervals  []interval // least recently read first
	sinceSeek  interval   // the reads since the latest seek
	sequential int64      // their bytes, from the read on that has made them worth reading ahead
	strides    strideDetector
}

// observe records a read of size bytes at off. maxSkip is the largest gap that takes less time to read than
// to seek over. Once a reader skips such gaps regularly, they count as read.
func (d *scanDetector) observe(off, size, maxSkip int64) pattern {
	read := interval{start: off, end: off + size, first: size}
	if d.strides.observe(d.sinceSeek.end, off, maxSkip) {
		read.start = d.sinceSeek.end
	}

	p := pattern{seek: len(d.intervals) == 0 || read.start != d.sinceSeek.end, advance: read.length()}
	if p.seek {
		d.sinceSeek = read
		d.sequential = 0
	}
	d.sinceSeek.end = read.end
	p.interval = d.add(read)
	if !p.seek && (d.sinceSeek.start == 0 || d.sinceSeek.growth() >= minScan) {
		d.sequential += p.advance
	}
	p.sequential = d.sequential
	if d.isScan(p.interval) {
		p.scanned = p.growth()
	}
	switch {
	case p.scanned > 0 || d.sinceSeek.growth() >= minScan:
		p.access = accessScan
	case p.interval == read && off > 0:
		p.access = accessRandom
	}
	return p
}

func (d *scanDetector) isScan(v interval) bool {
	long := v.growth() >= minInnerScan || (v.leading() && v.growth() >= minScan)
	return long && d.countComparable(v) <= maxScans
}

// add merges a read with its neighbors, and returns the result.
func (d *scanDetector) add(v interval) interval {
	for i, old := range slices.Backward(d.intervals) {
		if union, ok := old.merge(v); ok {
			v = union
		}
		if v.contains(old.start, old.end) {
			d.intervals = slices.Delete(d.intervals, i, i+1)
		}
	}
	if len(d.intervals) == maxIntervals {
		d.intervals = slices.Delete(d.intervals, 0, 1)
	}
	d.intervals = append(d.intervals, v)
	return v
}

// countComparable returns the number of intervals that are not much shorter than v, including v.
func (d *scanDetector) countComparable(v interval) (n int) {
	for _, other := range d.intervals {
		if comparableRatio*other.length() >= v.length() {
			n++
		}
	}
	return n
}

// unreadUntil returns the start of the first long interval between pos and stop, or else stop. Reading ahead
// into it would fetch its bytes again.
func (d *scanDetector) unreadUntil(pos, stop int64) int64 {
	for _, v := range d.intervals {
		if v.start >= pos && v.growth() >= minScan {
			stop = min(stop, v.start)
		}
	}
	return stop
}
