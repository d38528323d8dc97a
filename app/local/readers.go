package local

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/written"
)

// A reader reuses the origin's answers for its TTL, so it would miss the changes of a writer on the same host. It
// therefore keeps track of the writers whose URLs overlap its own:
//
//  1. The reader listens on a socket in [Root], and then scans the writers' records.
//  2. A writer writes its record, and then calls [Announce], before it accepts a change. So either the scan finds
//     the writer, or the writer finds the socket.
//  3. The reader answers once it has scanned again, and has emptied the kernel's cache of that part.
//  4. It goes on scanning until the writer has ended. Noticing that late is harmless.
//
// Where a writer writes through, the reader asks the origin each time, which has all acknowledged changes. Where one
// writes back, the origin may not, so reads fail.

const (
	// readerPrefix starts the name of a reader's socket.
	readerPrefix = "reader-"
	// announceTimeout limits the wait for a reader, which may be suspended. It finds the announcement when it resumes.
	announceTimeout = 2 * time.Second
	// scanInterval is the time between a reader's scans while it knows of a writer.
	scanInterval = time.Second
)

// A writerWatch keeps the written parts of one reader up to date.
type writerWatch struct {
	location Location
	ttl      time.Duration
	parts    written.Set
	close    func()

	scanning sync.Mutex
}

// watchWriters starts to watch the writers of a location, for a reader that reuses answers for at most ttl.
func watchWriters(root string, l Location, ttl time.Duration) (*writerWatch, error) {
	dir, err := OpenDir(root)
	if err != nil {
		return nil, err
	}
	defer func() { _ = dir.Close() }()
	// The socket gets its name once it listens, or it could be taken for that of a reader that was killed.
	name := readerPrefix + rand.Text()
	listener, err := dir.Listen("new-" + name)
	if err != nil {
		return nil, err
	}
	if err := os.Rename(dir.Entry("new-"+name), dir.Entry(name)); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	ctx, cancel := context.WithCancel(context.Background())
	w := &writerWatch{location: l, ttl: ttl}
	w.close = func() {
		cancel()
		_ = os.Remove(filepath.Join(root, name))
		_ = listener.Close()
	}
	w.scan()
	go Serve(listener, w.answer)
	go w.awaitEnds(ctx)
	return w, nil
}

// answer handles a call of [Announce].
func (w *writerWatch) answer(c net.Conn) {
	var writer Location
	if json.NewDecoder(c).Decode(&writer) != nil {
		return
	}
	if prefix, overlaps := objecturl.Intersect(writer.Path, w.location.Path); overlaps {
		w.scan(prefix)
		w.parts.Invalidate(written.Part{Prefix: prefix})
	}
}

func (w *writerWatch) awaitEnds(ctx context.Context) {
	for syncutil.Sleep(ctx, scanInterval) {
		if len(w.parts.Parts()) > 0 {
			w.scan()
		}
	}
}

// scan updates the parts. announced holds the prefixes of writers that have started, and may have ended already.
func (w *writerWatch) scan(announced ...string) {
	w.scanning.Lock()
	defer w.scanning.Unlock()
	current := w.currentParts()
	now := time.Now()
	byPrefix := map[string]written.Part{}
	for _, p := range w.parts.Parts() {
		switch {
		case p.Ended.IsZero():
			byPrefix[p.Prefix] = written.Part{Prefix: p.Prefix, Ended: now}
		case now.Sub(p.Ended) < w.ttl:
			byPrefix[p.Prefix] = p
		}
	}
	for _, prefix := range announced {
		byPrefix[prefix] = written.Part{Prefix: prefix, Ended: now}
	}
	for _, p := range current {
		byPrefix[p.Prefix] = p
	}
	w.parts.Replace(slices.Collect(maps.Values(byPrefix)))
}

// currentParts returns the parts of the running writers, followed by those that may have files that await upload.
func (w *writerWatch) currentParts() []written.Part {
	var parts []written.Part
	for _, record := range runningWriters(w.location) {
		prefix, _ := objecturl.Intersect(record.Location.Path, w.location.Path)
		parts = append(parts, written.Part{Prefix: prefix})
	}
	for _, u := range uploadsOnThisHost(w.location) {
		prefix, _ := objecturl.Intersect(u.Location.Path, w.location.Path)
		parts = append(parts, written.Part{Prefix: prefix, Refusal: u.refusal})
	}
	return parts
}

// refusal says why only the mount can read the files at its location.
func (u Uploads) refusal() string {
	if !u.Running() {
		return u.Warning() + ", and unmount it"
	}
	return fmt.Sprintf("%s is mounted with --write-back, so the bucket may lack its latest files; "+
		"read them in %s, or run kvd unmount %[2]s", u.Location.Path, Quote(u.Mount))
}

// Announce tells the readers on this host that a writer of a location has written or removed its record, and waits
// for them. It cannot be canceled, because a reader that it skipped would return outdated files.
func Announce(root string, l Location) {
	callReaders(root, func(c net.Conn) {
		_ = json.NewEncoder(c).Encode(l) // the reader may have ended
		_, _ = io.Copy(io.Discard, c)
	})
}

// RemoveEndedReaders removes the sockets that killed readers have left.
func RemoveEndedReaders(root string) { callReaders(root, func(net.Conn) {}) }

// callReaders calls f concurrently with a connection to each reader. It removes the sockets on which none listens.
func callReaders(root string, f func(net.Conn)) {
	dir, err := OpenDir(root)
	if err != nil {
		return // its readers have lost their cache, and start afresh
	}
	defer func() { _ = dir.Close() }()
	var calls sync.WaitGroup
	for _, path := range Entries(root, readerPrefix) {
		calls.Go(func() {
			name := filepath.Base(path)
			c, err := dir.Dial(context.Background(), name) // connecting to a Unix socket does not wait
			if errors.Is(err, syscall.ECONNREFUSED) {
				_ = os.Remove(dir.Entry(name))
			}
			if err != nil {
				return
			}
			defer func() { _ = c.Close() }()
			_ = c.SetDeadline(time.Now().Add(announceTimeout))
			f(c)
		})
	}
	calls.Wait()
}
