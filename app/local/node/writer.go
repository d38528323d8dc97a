package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/fsutil"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server"
)

const (
	// prepareTimeout limits the check of a writer's origin, and the discarding of an earlier process's changes.
	prepareTimeout = time.Minute
	// unlockTimeout gives an earlier mount time to stop its writer, which umount does not wait for.
	unlockTimeout = 5 * time.Second
	// overlapInterval is the time between looks at such a mount if it has another URL.
	overlapInterval = 50 * time.Millisecond

	uploadsRemedy = "set XDG_DATA_HOME to a directory with free space that outlasts the job, " +
		"or use --writable, which keeps no files on this host"
)

// errOriginReplaced means that the directory to which an earlier write-through writer wrote has been deleted since.
// That writer's namespace would refuse to write to the new one.
var errOriginReplaced = errors.New("the origin has been replaced")

// WriterConfig configures [StartWriter].
type WriterConfig struct {
	URL string
	// WriteBack lets the writer's client acknowledge a change before the origin has it.
	WriteBack bool
	// Mount is the mount point that the writer serves, if any.
	Mount string
	// TTL is how long reads may miss a change in the origin. The default is a second.
	TTL time.Duration
	// Confined is as in local.Options.
	Confined bool
	// Log receives the writer's messages. By default they go to a file in its directory.
	Log io.Writer
}

// A Writer is a node that takes the writes of one mount or job to one URL.
type Writer struct {
	scratch *local.Dir // in local.Root
	home    *local.Dir // holds the writes; the same as scratch unless the writer writes back
	logFile *os.File   // nil unless it is the default
	record  local.Record
	node    *server.Node
	cancel  context.CancelFunc // ends the background work
	failed  chan error
}

// StartWriter starts a writer in this process. A write-back writer continues the uploads of an earlier one, and
// fails with local.ErrLocked while that is running. See local.CheckOverlap for the other writers that exclude one.
func StartWriter(ctx context.Context, cfg WriterConfig) (*Writer, error) {
	w := &Writer{failed: make(chan error, 1)}
	background, cancel := context.WithCancel(context.WithoutCancel(ctx))
	w.cancel = cancel
	err := w.start(ctx, background, cfg)
	if errors.Is(err, errOriginReplaced) {
		if err := w.Remove(); err != nil {
			return nil, err
		}
		return StartWriter(ctx, cfg)
	}
	if err != nil {
		return nil, errors.Join(err, w.close(w.isUnused()))
	}
	go w.watch(background)
	return w, nil
}

func (w *Writer) start(ctx, background context.Context, cfg WriterConfig) error {
	identity, err := local.StoreOf(cfg.URL)
	if err != nil {
		return err
	}
	store, err := newStore(cfg.URL, cfg.Confined)
	if err != nil {
		return err
	}
	location := local.LocationOf(cfg.URL)
	name := local.ShortName(location.Path, identity.Identity, fmt.Sprint(cfg.WriteBack, cfg.Confined))
	if w.scratch, err = lockScratch(ctx, name); err != nil {
		return err
	}
	disk, err := newDiskShare(w.scratch)
	if err != nil {
		return err
	}
	if err := w.openHome(ctx, cfg, location); err != nil {
		return err
	}
	if cfg.Log == nil {
		if w.logFile, err = w.scratch.OpenLog(); err != nil {
			return err
		}
		cfg.Log = w.logFile
	}
	mem, err := newMemoryShare(w.scratch, disk.budget)
	if err != nil {
		return err
	}
	nodeConfig := newConfig(w.home, disk, mem, newLogger(cfg.Log))
	nodeConfig.Stores = append(nodeConfig.Stores, store)
	nodeConfig.OriginTTL = cmp.Or(cfg.TTL, time.Second)
	if cfg.WriteBack {
		nodeConfig.DataDir = filepath.Join(w.home.Path, dataName) // errors then name a path that the user can find
		w.node, err = start(ctx, nodeConfig)
	} else {
		nodeConfig.WriteThroughNamespace = local.WriterNamespace
		w.node, err = startDisposable(ctx, w.home, nodeConfig)
	}
	if err != nil {
		return fmt.Errorf("start the writer in %s: %w", w.home.Path, err)
	}
	continues := cfg.WriteBack && !w.isUnused()
	// A writer that continues may have found its file system unmounted.
	if !continues {
		if err := createDirectory(store.URL); err != nil {
			return fmt.Errorf("write to %s: %w", cfg.URL, err)
		}
	}
	if err := w.prepare(ctx, cfg, store.URL); err != nil {
		return err
	}
	w.record = local.Record{
		URL:      cfg.URL,
		Location: location,
		Mount:    cfg.Mount,
		Host:     local.Host(),
	}
	if continues {
		err = w.saveRecord()
	} else {
		err = w.claim(ctx, cfg.WriteBack)
	}
	if err != nil {
		return err
	}
	w.announce()
	go disk.run(background)
	mem.enforce(background, w.node.ShedLoad)
	return nil
}

func (w *Writer) announce() { local.Announce(filepath.Dir(w.scratch.Path), w.record.Location) }

// claim saves the record of a new writer, unless another writer excludes it.
func (w *Writer) claim(ctx context.Context, writeBack bool) error {
	// Readers refuse the files of a write-back writer that has a record, so it must not wait for the others with one.
	if err := w.awaitNoOverlap(ctx, writeBack); err != nil {
		return err
	}
	if err := w.saveRecord(); err != nil {
		return err
	}
	// Each writer looks again after it has saved its record, so two that start at once cannot both miss.
	if err := w.awaitNoOverlap(ctx, writeBack); err != nil {
		return errors.Join(err, os.Remove(w.home.Entry(local.RecordName)))
	}
	return nil
}

func (w *Writer) saveRecord() error {
	err := errors.Join(writeRecord(w.home, w.record), fsutil.SyncDir(vfs.Default, filepath.Dir(w.home.Path)))
	if err != nil {
		return fmt.Errorf("write to %s: %w", w.home.Path, err)
	}
	return nil
}

// awaitNoOverlap is like local.CheckOverlap, but waits for a writer that is just stopping.
func (w *Writer) awaitNoOverlap(ctx context.Context, writeBack bool) error {
	ctx, cancel := context.WithTimeout(ctx, unlockTimeout)
	defer cancel()
	for {
		err := local.CheckOverlap(w.home.Path, w.record.Location, writeBack)
		if err == nil {
			return nil
		}
		if !syncutil.Sleep(ctx, overlapInterval) {
			return fmt.Errorf("write to %s: %w", w.record.Location.Path, err)
		}
	}
}

// lockScratch locks the first free directory for writers with a name. Reusing one keeps its cached bytes, and spares
// the origin another mark.
func lockScratch(ctx context.Context, name string) (*local.Dir, error) {
	root, err := local.Root()
	if err != nil {
		return nil, err
	}
	for n := 1; ; n++ {
		// Other nodes take the lock for an instant, to see whether it is held.
		dir, err := local.LockDir(ctx, filepath.Join(root, fmt.Sprint(local.WriterPrefix, name, "-", n)), time.Millisecond)
		if err == nil {
			return dir, nil
		}
		if !errors.Is(err, local.ErrLocked) {
			return nil, fmt.Errorf("create the local cache: %w; %s", err, local.DirRemedy)
		}
	}
}

func (w *Writer) openHome(ctx context.Context, cfg WriterConfig, location local.Location) error {
	if !cfg.WriteBack {
		w.home = w.scratch
		return nil
	}
	path, err := local.UploadsPath(location)
	if err == nil {
		w.home, err = local.LockDir(ctx, path, unlockTimeout)
	}
	if errors.Is(err, local.ErrLocked) {
		other, _ := local.ReadRecord(path) // it may be starting
		return fmt.Errorf("write to %s: %w: a mount with --write-back, whose files this one would not see; "+
			"use that mount, or wait for it with kvd unmount %s", location.Path, local.ErrLocked, local.Quote(other.Mount))
	}
	if err == nil && w.isUnused() {
		err = discardData(w.home) // a crash may have left some of it
	}
	if err == nil {
		err = checkSpace(w.home)
	}
	if err != nil && !w.isUnused() {
		return fmt.Errorf("continue the uploads of an earlier mount: %w; free some space there", err)
	}
	if err != nil {
		return fmt.Errorf("create the directory for files that await upload: %w; %s", err, uploadsRemedy)
	}
	return nil
}

// prepare creates the namespace, and discards the changes that an earlier process has not acknowledged.
func (w *Writer) prepare(ctx context.Context, cfg WriterConfig, origin string) error {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	a, err := admin.Dial(w.Config())
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	// A node that is still replaying its log would take the creation for a new one, and check the origin.
	_, err = a.Namespace(ctx, local.WriterNamespace)
	existed := err == nil
	if errors.Is(err, client.ErrUnknownNamespace) {
		_, err = a.CreateNamespace(ctx, admin.NamespaceSpec{Name: local.WriterNamespace, Origin: origin, Writable: true})
	}
	if err != nil {
		return local.ExplainOrigin(err, "write to", cfg.URL)
	}
	if cfg.WriteBack {
		return nil
	}
	if dir, isDir := strings.CutPrefix(origin, "file://"); isDir && existed {
		mark, err := w.node.MarkKey(ctx, local.WriterNamespace)
		if err != nil {
			return err
		}
		if _, err := os.Stat(dir + mark); errors.Is(err, os.ErrNotExist) {
			return errOriginReplaced
		}
	}
	discarded, err := w.node.BeginWriteThrough(ctx)
	if err != nil {
		return fmt.Errorf("discard the unfinished writes of an earlier process: %w", err)
	}
	if discarded > 0 {
		log := slog.New(slog.NewTextHandler(cfg.Log, nil))
		log.Info("discarded the writes that an earlier process never acknowledged", "changes", discarded)
	}
	return nil
}

// createDirectory creates the directory that a file:// URL names, as a cluster would, because a writable prefix
// of a bucket need not exist either. It creates no parents, whose absence suggests a misspelling.
func createDirectory(url string) error {
	dir, isDir := strings.CutPrefix(url, "file://")
	if !isDir {
		return nil
	}
	if os.Mkdir(dir, 0o777) != nil {
		return nil // it exists, or else the check of the origin explains what is wrong
	}
	return fsutil.SyncDir(vfs.Default, filepath.Dir(filepath.Clean(dir)))
}

// isUnused reports whether no writer has ever accepted a write in the home directory.
func (w *Writer) isUnused() bool {
	if w.home == nil {
		return true
	}
	_, err := os.Stat(w.home.Entry(local.RecordName))
	return errors.Is(err, os.ErrNotExist)
}

// watch reports a failure of the node, or the deletion of the directory that holds its writes. Deleting a write-back
// writer's scratch directory only costs its cached bytes.
func (w *Writer) watch(ctx context.Context) {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	for {
		select {
		case err := <-w.node.Fatal():
			w.failed <- err
			return
		case <-ticker.C:
			if w.home.Removed() {
				err := fmt.Errorf("%s has been deleted, with any files that awaited upload", w.home.Path)
				w.failed <- errors.Join(err, w.recordLoss())
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// recordLoss makes flushes and unmounts fail after the deletion of a write-back writer's home directory. They would
// otherwise find nothing to upload, and succeed.
func (w *Writer) recordLoss() error {
	if w.home == w.scratch {
		return nil // the origin has every acknowledged write
	}
	dir, err := local.CreateDir(w.home.Path + ".lost")
	if err != nil {
		return err
	}
	record := w.record
	record.Lost = true
	return errors.Join(writeRecord(dir, record), dir.Close())
}

// Config connects to the writer's namespace.
func (w *Writer) Config() client.Config {
	cfg := clientConfig(w.home)
	cfg.Namespace = local.WriterNamespace
	return cfg
}

// Path returns the directory that holds the writes.
func (w *Writer) Path() string { return w.home.Path }

// Failed delivers an error if the writer cannot continue. The caller should then close it and start another.
func (w *Writer) Failed() <-chan error { return w.failed }

// Close stops the writer, and leaves its directory to the next one.
func (w *Writer) Close() error { return w.close(false) }

// Remove stops the writer and deletes its directories. The origin must have all of its acknowledged writes.
func (w *Writer) Remove() error { return w.close(true) }

func (w *Writer) close(remove bool) (err error) {
	w.cancel()
	if w.node != nil {
		err = stop(w.node)
	}
	if w.logFile != nil {
		_ = w.logFile.Close()
	}
	dirs := []*local.Dir{w.home}
	if w.scratch != w.home {
		dirs = append(dirs, w.scratch)
	}
	for _, dir := range dirs {
		if dir == nil {
			continue
		}
		if remove {
			// Without its record, a directory that a crash leaves half deleted is not taken for pending uploads.
			if os.Remove(dir.Entry(local.RecordName)) == nil && dir != w.scratch {
				w.announce() // so that reads succeed as soon as kvd unmount has returned
			}
			err = errors.Join(err, dir.Remove())
		}
		err = errors.Join(err, dir.Close())
	}
	return err
}

// ServeWriter runs the writer that local.OpenWriter has started this process for, until standard input ends.
func ServeWriter(url string) error {
	closeInherited()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	w, err := StartWriter(ctx, WriterConfig{URL: url})
	if err != nil {
		return json.NewEncoder(os.Stdout).Encode(local.Response{Failure: local.NewFailure(err)})
	}
	_ = json.NewEncoder(os.Stdout).Encode(local.Response{Dir: w.Path()}) // if the client is gone, the input ends too
	select {
	case err = <-w.Failed():
	case <-ctx.Done():
	}
	return errors.Join(err, w.Close())
}
