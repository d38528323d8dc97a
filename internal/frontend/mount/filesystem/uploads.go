package filesystem

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// UploadsIoctl is the command _IOR('k', 2, char[ReportSize]) for a directory. The first call on a descriptor
	// begins a wait for the uploads of the mount's own writes, which lasts until the descriptor is closed. Each call
	// returns within about a second, and fills its argument with an [UploadReport] as JSON in a C string.
	UploadsIoctl = 2<<30 | ReportSize<<16 | 'k'<<8 | 2

	uploadReportInterval = time.Second
)

// An UploadReport says how far the wait for a mount's uploads has come.
type UploadReport struct {
	// InUse means that a program has a file open for writing, so there will be more to upload.
	InUse bool `json:"in_use,omitempty"`
	// Done means that the wait has ended. Error is then the reason why it has failed, and is otherwise the latest
	// error of an upload that the cluster retries.
	Done  bool   `json:"done,omitempty"`
	Error string `json:"error,omitempty"`
	// Changes and Bytes are what remains to be uploaded.
	Changes int64 `json:"changes,omitempty"`
	Bytes   int64 `json:"bytes,omitempty"`
}

// An uploadWait waits in the background for the uploads up to a version.
type uploadWait struct {
	version uint64
	cancel  context.CancelFunc
	done    chan struct{}

	mu     sync.Mutex
	report UploadReport
}

// reportUploads serves [UploadsIoctl].
func (fs *FS) reportUploads(d *dirHandle) []byte {
	ctx, cancel := context.WithTimeout(context.Background(), uploadReportInterval)
	defer cancel()
	text, _ := json.Marshal(fs.awaitUploads(ctx, d)) // a report can always be encoded
	return text
}

func (fs *FS) awaitUploads(ctx context.Context, d *dirHandle) UploadReport {
	// The kernel releases a handle only after its program has gone on, and the release may commit the file.
	for fs.hasWriters() || !fs.Idle(0) {
		if !syncutil.Sleep(ctx, 10*time.Millisecond) {
			return UploadReport{InUse: fs.hasWriters()}
		}
	}
	if fs.cfg.Direct {
		fs.cfg.Client.ReleaseIdleLeases(ctx, nil)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if version := fs.cfg.Client.Unflushed(); d.uploads == nil || version > d.uploads.version {
		d.uploads.stop()
		d.uploads = fs.startUploadWait(version)
	}
	w := d.uploads
	select {
	case <-w.done:
	case <-ctx.Done():
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	report := w.report
	report.Done = report.Done && fs.cfg.Client.Unflushed() <= w.version
	return report
}

func (fs *FS) hasWriters() bool {
	for _, h := range fs.handles.all() {
		if h.writable {
			return true
		}
	}
	return false
}

func (fs *FS) startUploadWait(version uint64) *uploadWait {
	ctx, cancel := context.WithCancel(context.Background())
	w := &uploadWait{version: version, cancel: cancel, done: make(chan struct{})}
	if fs.resumed && !fs.cfg.Direct && fs.cfg.Client.WritesBack() {
		version = math.MaxUint64 // the writes of earlier serving processes cannot be told from other clients' writes
	}
	go func() {
		defer close(w.done)
		err := fs.cfg.Client.AwaitUploads(ctx, version, core.DefaultFlushTimeout, func(b kvd.Backlog) {
			w.set(UploadReport{Changes: b.Changes, Bytes: b.Bytes - b.SentBytes}, b.Err)
		})
		w.set(UploadReport{Done: true}, err)
	}()
	return w
}

func (w *uploadWait) set(report UploadReport, err error) {
	if err != nil {
		// JSON takes up to six bytes for a character, and the report must fit in ReportSize.
		report.Error = fmt.Sprintf("%.*s", ReportSize/7, err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.report = report
}

// stop ends the wait. w may be nil.
func (w *uploadWait) stop() {
	if w != nil {
		w.cancel()
	}
}
