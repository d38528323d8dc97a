package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// # Trees
//
// A bucket cannot upload, copy or rename a directory at once, and any file in the directory may be the completion
// marker of others. All front ends leave those calls to a transfer, which takes these steps:
//
//  1. It divides the sources into waves, by kvd's record of their writes if there is one (package object), and
//     otherwise so that likely markers are last.
//  2. It compares the targets that exist with their sources, and keeps those that are equal and in order
//     (tree_compare.go). That is how a repeated call resumes.
//  3. It deletes the targets that may be the marker of a file which it is about to replace.
//  4. It writes one wave after the other. If a file fails, no further wave begins.
//  5. A rename waits until the copies are as safe as their sources, and deletes the sources in the reverse order. It
//     deletes only the versions that it has copied.
//
// Suppose that a rename is interrupted in step 5, when the source's marker is gone. The repeated call finds only
// the shards. If it copied them again, they would be newer than the target's marker, and a later delete would
// remove them before the marker. Step 2 therefore compares the bytes if nothing else shows that two files are equal.
//
// If neither side has an origin, there is no order to keep. Each page of the listing is then one wave, and a
// rename deletes each source right after its copy.

// A Tree selects the files of a transfer, and names their targets.
type Tree struct {
	// Each key that starts with Source gets Target in place of that prefix. The Source of an upload is a local
	// directory.
	Source, Target string
	// Mode says how to read the two prefixes.
	Mode PrefixMode
	// Pairs, unless it is nil, takes the place of the other fields. A key that does not exist is left out.
	Pairs []Pair
}

// A Pair names the key or local path of a file, and the key of its target.
type Pair struct{ Source, Target string }

// TreeOptions configures a transfer. The functions may be nil, and are never called concurrently.
type TreeOptions struct {
	// Write applies to each target.
	Write []WriteOption
	// KeepGoing lets the rest of a wave proceed after one of its files has failed.
	KeepGoing bool
	// Exclusive ignores the targets that exist, so that [IfAbsent] fails even for an equal one.
	Exclusive bool
	// Remainder says that an upload's files are temporary copies, and that the caller has written the rest of their
	// tree. Only their names then show which are markers. Even an equal target is written again, because it may mark
	// the caller's files as complete.
	Remainder bool
	// DryRun only passes the files to Finished, in the order in which they would be written.
	DryRun bool
	// SkipInvalid, if set, lets a copy do without the names that a listing omits, and gets their description.
	SkipInvalid func(kvd.Skipped)

	// Planned gets the size of the files that have been found. Further files may follow.
	Planned func(bytes int64)
	// Advanced is called whenever the transfer makes progress, with the number of bytes that this has dealt with.
	Advanced func(bytes int64)
	// Finished gets the outcome of each file.
	Finished func(FileResult)
	// BeforeDelete is called before a rename deletes any source. An error ends the rename.
	BeforeDelete func() error
}

// A FileResult is the outcome for one file of a transfer.
type FileResult struct {
	Pair
	Size      int64
	Unchanged bool   // the target was up to date; never set in a rename
	Skipped   string // if not empty, why there was nothing to transfer
	Err       error
}

// ErrInvalidNames means that a transfer would omit names that an origin has, but kvd cannot serve. It wraps
// [kvd.ErrInvalid].
var ErrInvalidNames = fmt.Errorf("%w names", kvd.ErrInvalid)

// CopyTree copies files of from, which may be c, to c. It returns the number of targets that are up to date.
func (c *Client) CopyTree(ctx context.Context, from *Client, tree Tree, o TreeOptions) (int64, error) {
	t := &transfer{from: from, to: c, tree: tree, TreeOptions: o}
	err := t.copyTree(ctx)
	return t.done, err
}

// RenameTree is like [Client.CopyTree], but then deletes the sources. It returns how many it has deleted.
func (c *Client) RenameTree(ctx context.Context, from *Client, tree Tree, o TreeOptions) (int64, error) {
	o.SkipInvalid = nil // that would split the directory in two
	t := &transfer{from: from, to: c, tree: tree, TreeOptions: o, renames: true}
	err := t.copyTree(ctx)
	return t.done, err
}

// A transfer is one call that uploads, copies or renames a Tree.
type transfer struct {
	TreeOptions
	from, to *Client // from is nil in an upload
	tree     Tree
	renames  bool

	ordered bool // the files are written in waves
	// isNew reports whether a target is in a directory that was empty when the transfer began.
	isNew func(target string) bool

	mu      sync.Mutex // also serializes the functions of TreeOptions
	done    int64
	failure error // of the first file that has failed
}

// A treeFile is one file of a transfer.
type treeFile struct {
	Pair
	object.Place
	item kvd.Item // describes the source; once it has been copied, Version is that of the copied value

	old      *kvd.Item // the target, if it exists
	equal    bool      // old is what the transfer would write
	replaces bool      // old has other contents
	keep     bool      // old is equal, and in order
	ended    bool      // the file has been passed to Finished
}

// begin starts the work that need not wait for the sources. The caller must call the result before it returns.
func (t *transfer) begin(ctx context.Context) (wait func()) {
	dir := t.targetDir()
	var isEmpty bool
	listed := make(chan struct{})
	go func() {
		defer close(listed)
		isEmpty = t.to.isEmpty(ctx, dir)
	}()
	t.isNew = func(target string) bool {
		<-listed
		return isEmpty && strings.HasPrefix(target, dir)
	}
	return func() { <-listed }
}

// targetDir returns the directory that is likely to have all targets. fsspec names a directory itself among the
// pairs, in case it is a file too. That pair must not widen the result to the parent, which is rarely empty.
func (t *transfer) targetDir() string {
	if len(t.tree.Pairs) > 1 {
		dir := slices.MinFunc(t.tree.Pairs, func(a, b Pair) int { return cmp.Compare(a.Target, b.Target) }).Target + "/"
		isOutside := func(p Pair) bool { return !strings.HasPrefix(p.Target+"/", dir) }
		if !slices.ContainsFunc(t.tree.Pairs, isOutside) {
			return dir
		}
	}
	return dirset.Dir(t.targetPrefix())
}

func (t *transfer) targetPrefix() string {
	if t.tree.Pairs == nil {
		return t.tree.Target
	}
	return commonDir(convert(t.tree.Pairs, func(p Pair) string { return p.Target }))
}

// run takes the steps from 2 on. The files must be in the order of their places.
func (t *transfer) run(ctx context.Context, files []*treeFile) error {
	var size int64
	for _, f := range files {
		size += f.item.Size
		if err := t.to.CheckKey([]byte(f.Target)); err != nil && (!t.KeepGoing || t.renames) {
			return fmt.Errorf("%q: %w", f.Source, err)
		}
	}
	if t.Planned != nil {
		t.Planned(size)
	}
	if t.DryRun {
		for _, f := range files {
			_ = t.finish(f, FileResult{})
		}
		return nil
	}
	waves := t.divide(files)
	if err := t.prepareTargets(ctx, waves); err != nil {
		return err
	}
	for _, wave := range waves {
		if t.ordered && t.failure != nil { // a file could not even be read, so the first wave may lack it
			wave = slices.DeleteFunc(slices.Clone(wave), func(f *treeFile) bool { return f.Delayed })
		}
		inWave := InGroup(NewWriteGroup())
		if err := forEachFile(ctx, wave, func(f *treeFile) error { return t.write(ctx, f, inWave) }); err != nil {
			return err
		}
		if t.ordered && t.failure != nil {
			break
		}
	}
	if t.ordered && t.failure != nil {
		return t.withhold(files)
	}
	if t.renames && t.ordered {
		return t.deleteSources(ctx, files)
	}
	return nil
}

// withhold reports the files that a failure has kept from being finished, and returns that failure.
func (t *transfer) withhold(files []*treeFile) error {
	for _, f := range files {
		switch {
		case f.ended:
		case f.keep && !t.renames:
			_ = t.finish(f, FileResult{Unchanged: true})
		default:
			_ = t.finish(f, FileResult{Skipped: "it must wait for a file that has failed"})
		}
	}
	return t.failure
}

func (t *transfer) divide(files []*treeFile) (waves [][]*treeFile) {
	for i, f := range files {
		if i == 0 || (t.ordered && f.Compare(files[i-1].Place) != 0 && !chaos.Broken(chaos.CopyAllAtOnce)) {
			waves = append(waves, nil)
		}
		waves[len(waves)-1] = append(waves[len(waves)-1], f)
	}
	return waves
}

// The bytes of a file may pass through the client, so each file in flight takes some of a budget.
const (
	maxParallelFiles = 256
	minTransferBytes = 32 << 20
	maxFileCost      = 8 << 20 // a larger value is streamed
)

// forEachFile calls do concurrently. After an error, it starts no further call. It lets those in flight finish,
// so that the caller learns their outcomes.
func forEachFile(ctx context.Context, files []*treeFile, do func(*treeFile) error) error {
	m := machine.Detect()
	budget := semaphore.NewWeighted(int64(max(m.SaveBytes(), minTransferBytes)))
	calls, stopped := errgroup.WithContext(ctx)
	calls.SetLimit(min(max(m.OpenFiles/8, maxParallelFiles/2), maxParallelFiles))
	for _, f := range files {
		cost := min(2*f.item.Size, maxFileCost)
		if budget.Acquire(stopped, cost) != nil {
			break
		}
		calls.Go(func() error {
			defer budget.Release(cost)
			if stopped.Err() != nil {
				return nil
			}
			return do(f)
		})
	}
	return cmp.Or(calls.Wait(), ctx.Err())
}

// write brings the target of a file up to date.
func (t *transfer) write(ctx context.Context, f *treeFile, inWave WriteOption) error {
	opts := append(slices.Clip(t.Write), inWave, WriteOption{probablyNew: f.old == nil})
	var err error
	switch {
	case f.ended:
		return nil
	case f.keep:
		if f.old.Dirty { // an interrupted call may have written it, and has not waited for its upload
			t.to.objects.AdoptChange(f.old.Version)
		}
		t.advance(f.item.Size)
	case t.from == nil:
		err = t.upload(ctx, f, opts)
	case t.from == t.to:
		err = t.copy(ctx, f, opts)
	default:
		err = t.stream(ctx, f, opts)
	}
	switch {
	case errors.Is(err, errSourceGone):
		return t.finish(f, FileResult{Skipped: err.Error()})
	case err != nil, !t.renames:
		return t.finish(f, FileResult{Unchanged: f.keep, Err: err})
	case t.ordered:
		return nil
	}
	return t.finish(f, FileResult{Err: t.deleteSource(ctx, f)})
}

// finish reports the outcome of a file, and returns an error if its wave must stop.
func (t *transfer) finish(f *treeFile, result FileResult) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	f.ended = true
	result.Pair = f.Pair
	result.Size = f.item.Size
	if t.Finished != nil {
		t.Finished(result)
	}
	if result.Err == nil {
		if result.Skipped == "" {
			t.done++
		}
		return nil
	}
	t.failure = cmp.Or(t.failure, fmt.Errorf("%q: %w", f.Source, result.Err))
	if t.KeepGoing {
		return nil
	}
	return t.failure
}

func (t *transfer) advance(bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.Advanced != nil {
		t.Advanced(bytes)
	}
}

// commonDir returns the longest directory that contains all keys.
func commonDir(keys []string) string {
	if len(keys) == 0 {
		return ""
	}
	first := strings.TrimSuffix(slices.Min(keys), "/")
	return dirset.Dir(string(commonPrefix([]byte(first), []byte(slices.Max(keys)))))
}
