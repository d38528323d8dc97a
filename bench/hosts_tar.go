package main

import (
	"archive/tar"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/frontend"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	tarPrefix     = "tar/"
	tarBlock      = 512
	samplesPerTar = 1024
	// tarRateFactor speeds up the links for tar files, which are larger and take less CPU time per byte.
	tarRateFactor = 3
	// spanSize is the unit in which files are dealt to windows.
	spanSize = 8 * frontend.RunSize
	// overcommit is the size of the tar files divided by that of all memory and drives, for a window.
	overcommit = 4
)

func tarKey(sample int) string { return fmt.Sprintf("%s%05d.tar", tarPrefix, sample/samplesPerTar) }

// tarRanges returns the header and contents of each sample in the files of writeTars.
func (d *dataset) tarRanges() []client.Range {
	ranges := make([]client.Range, d.Files)
	var offset int64
	for i := range ranges {
		if i%samplesPerTar == 0 {
			offset = 0
		}
		blocks := 1 + (d.size(i)+tarBlock-1)/tarBlock
		ranges[i] = client.Range{Key: []byte(tarKey(i)), Offset: offset, Length: int64(blocks * tarBlock)}
		offset += ranges[i].Length
	}
	return ranges
}

// writeTars stores the samples in tar files under root, unless those exist.
func (d *dataset) writeTars(root string) error {
	dir := filepath.Join(root, tarPrefix)
	if _, err := os.Stat(dir); err == nil {
		return nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for first := 0; first < d.Files; first += samplesPerTar {
		f, err := os.Create(filepath.Join(root, tarKey(first)))
		if err != nil {
			return err
		}
		err = d.writeTar(tar.NewWriter(f), first, min(first+samplesPerTar, d.Files))
		if err := errors.Join(err, f.Close()); err != nil {
			return err
		}
	}
	return nil
}

func (d *dataset) writeTar(w *tar.Writer, first, end int) error {
	var data []byte
	for i := first; i < end; i++ {
		data = d.appendSample(data[:0], i)
		if err := w.WriteHeader(&tar.Header{Name: fmt.Sprint(i, ".jpg"), Size: int64(len(data))}); err != nil {
			return err
		}
		if _, err := w.Write(data); err != nil {
			return err
		}
	}
	return w.Close()
}

func tarBucket(o *hostsBench) (s3test.Bucket, error) {
	root := filepath.Join(o.benchRun.dir, "tars")
	return s3test.Dir(root), o.tars.writeTars(root)
}

func (t *trial) readsTars() bool { return t.data == t.bench.tars }

// readTarSamples is like readSamples for a reader of kvd whose dataset is in tar files.
type readTarSamples struct{ Samples []int }

func (t readTarSamples) run(ctx context.Context, s *workerState) (any, error) {
	r := s.reader
	view, err := r.source.(kvdSource).sdk.At(ctx, "")
	if err != nil {
		return nil, err
	}
	all := r.data.tarRanges()
	region := make([]byte, r.batch*(r.data.MaxSize+2*tarBlock))
	for batch := range slices.Chunk(t.Samples, r.batch) {
		ranges := make([]client.Range, len(batch))
		for n, i := range batch {
			ranges[n] = all[i]
		}
		for n, result := range view.GetRanges(ctx, ranges, region) {
			if result.Err != nil {
				return nil, result.Err
			}
			if err := r.data.verify(batch[n], result.Value.Data[tarBlock:][:r.data.size(batch[n])]); err != nil {
				return nil, err
			}
		}
	}
	return nil, nil
}

// smallCache returns the flags of a node whose memory and drive hold 1/overcommit of its share of the tar files.
func smallCache(o *hostsBench) []string {
	total := int64(o.sizes(o.tars).dataset) / int64(o.hosts) / overcommit
	memory := total / 4
	return []string{fmt.Sprint("--arena-size=", memory), fmt.Sprint("--disk-cache=", total-memory)}
}

// A window is a part of the tar files whose samples are shuffled together.
type window struct {
	spans   []client.Range
	samples []int
}

// dealWindows shuffles the spans of the tar files into windows of at most size bytes, or one span.
func (t *trial) dealWindows(size int64) []window {
	var spans []window
	var last *client.Range
	for i, rg := range t.data.tarRanges() {
		if rg.Offset == 0 || rg.Offset/spanSize != last.Offset/spanSize {
			spans = append(spans, window{spans: []client.Range{rg}})
			last = &spans[len(spans)-1].spans[0]
		}
		last.Length = rg.Offset + rg.Length - last.Offset
		spans[len(spans)-1].samples = append(spans[len(spans)-1].samples, i)
	}
	t.rng.Shuffle(len(spans), func(i, j int) { spans[i], spans[j] = spans[j], spans[i] })
	var windows []window
	for group := range slices.Chunk(spans, int(max(size/spanSize, 1))) {
		var w window
		for _, s := range group {
			w.spans = append(w.spans, s.spans...)
			w.samples = append(w.samples, s.samples...)
		}
		t.rng.Shuffle(len(w.samples), func(i, j int) { w.samples[i], w.samples[j] = w.samples[j], w.samples[i] })
		windows = append(windows, w)
	}
	return windows
}

// readWindows reads an epoch in windows of a third of the cache, while the nodes fetch the next window.
func (t *trial) readWindows(ctx context.Context) error {
	sdk := t.system.(*kvdHosts).sdk
	owners, err := frontend.Owners(ctx, sdk)
	if err != nil {
		return err
	}
	var capacity int64
	for _, o := range owners {
		capacity += int64(o.Weight)
	}
	windows := t.dealWindows(capacity / 3)
	for i, w := range windows {
		wanted := w.spans
		if i+1 < len(windows) {
			wanted = slices.Concat(wanted, windows[i+1].spans)
		}
		var hints errgroup.Group
		hints.Go(func() error {
			if err := sdk.Release(ctx, t.lastWindow); err != nil {
				return err
			}
			return sdk.Prefetch(ctx, wanted)
		})
		if err := cmp.Or(t.readShares(split(w.samples, len(t.ranks()))), hints.Wait()); err != nil {
			return err
		}
		t.lastWindow = w.spans
	}
	return nil
}

// evict empties the cache, and lists the bucket again.
func (t *trial) evict(ctx context.Context) error {
	sdk := t.system.(*kvdHosts).sdk
	if _, err := sdk.Evict(ctx, nil); err != nil {
		return err
	}
	_, err := sdk.Refresh(ctx, nil, client.RefreshOptions{})
	return err
}

func bucketCosts(u usage, s workSizes) []result {
	return []result{cost("bytes from the bucket", float64(u.bucket.Sent)/s.dataset, "times the dataset's size")}
}

func shuffleCosts(u usage, s workSizes) []result {
	moved := float64(u.betweenHosts()) / remote(s.dataset, s.hosts)
	return []result{cost("bytes between hosts", moved, "times the size of the remote samples")}
}

func localCosts(u usage, s workSizes) []result {
	return []result{cost("bytes between hosts", float64(u.betweenHosts())/s.dataset, "times the dataset's size")}
}
