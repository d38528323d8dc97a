package servertest

import (
	"context"
	"io"
	"io/fs"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server"
)

// FaultyDriver calls a hook after each operation of a real driver. The hook can delay or fail it.
type FaultyDriver struct {
	origin.Driver
	Hook   atomic.Pointer[func(op string) error]
	OnRead atomic.Pointer[func(origin.Range)] // runs before a read

	Requests, BytesRead atomic.Int64
}

func (d *FaultyDriver) after(op string, err error) error {
	if hook := d.Hook.Load(); hook != nil && err == nil {
		return (*hook)(op)
	}
	return err
}

// Stat counts a request, and calls the hook with "stat".
func (d *FaultyDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	d.Requests.Add(1)
	o, err := d.Driver.Stat(ctx, key)
	return o, d.after("stat", err)
}

// Read counts a request and its bytes, and calls the hook with "read".
func (d *FaultyDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	d.Requests.Add(1)
	if onRead := d.OnRead.Load(); onRead != nil {
		(*onRead)(r)
	}
	o, body, err := d.Driver.Read(ctx, r)
	d.BytesRead.Add(max(min(r.Length, o.Size-r.Offset), 0))
	return o, body, d.after("read", err)
}

// List counts a listing as one request, and calls the hook for each object.
func (d *FaultyDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	d.Requests.Add(1)
	return d.page(d.Driver.List(ctx, q))
}

func (d *FaultyDriver) page(page origin.Page, err error) (origin.Page, error) {
	for range page.Objects {
		err = d.after("list", err)
	}
	if next := page.Next; next != nil {
		page.Next = func(ctx context.Context) (origin.Page, error) { return d.page(next(ctx)) }
	}
	return page, err
}

// refusingDriver fails the requests that change an origin while an error is set.
type refusingDriver struct {
	origin.Driver
	refusal *atomic.Pointer[error]
	parts   *atomic.Int64
	broken  *atomic.Bool // on this node only
}

func (d refusingDriver) refuse() error {
	if d.broken.Load() {
		return origin.ErrDenied
	}
	if err := d.refusal.Load(); err != nil {
		return origin.Answered(*err)
	}
	return nil
}

func (d refusingDriver) Put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	return d.Driver.Put(ctx, w, data)
}

func (d refusingDriver) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload,
) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	d.parts.Add(1)
	return d.Driver.PutPart(ctx, u, p, data)
}

func (d refusingDriver) CopyPart(
	ctx context.Context, u origin.Upload, p origin.Part, source origin.Range,
) (string, error) {
	if err := d.refuse(); err != nil {
		return "", err
	}
	return d.Driver.CopyPart(ctx, u, p, source)
}

// MinFreeDisk is the number of bytes that a node with a [FakeDisk] keeps free.
const MinFreeDisk = 64 << 20

// FakeDisk reports a configurable amount of free space, minus the size of the value log.
type FakeDisk struct {
	vfs.FS
	Values string
	Free   atomic.Uint64 // free disk space in bytes
}

// GetDiskUsage implements vfs.FS.
func (r *FakeDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	left := r.Free.Load()
	_ = filepath.WalkDir(r.Values, func(_ string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			if info, err := e.Info(); err == nil { // the file may have been deleted
				left -= min(left, uint64(info.Size()))
			}
		}
		return nil
	})
	return vfs.DiskUsage{AvailBytes: left, TotalBytes: 1 << 40}, nil
}

// UseFakeDisk gives a node a disk with the given number of free bytes.
func UseFakeDisk(cfg *server.Config, free uint64) *FakeDisk {
	r := &FakeDisk{FS: vfs.Default, Values: filepath.Join(cfg.DataDir, "values")}
	r.Free.Store(free)
	cfg.FS, cfg.MinFreeDisk = r, MinFreeDisk
	return r
}

// SkewedClock is the system's clock plus an offset.
type SkewedClock struct {
	clock.Clock
	Offset atomic.Int64
}

// Now returns the time plus the offset, which is in nanoseconds.
func (c *SkewedClock) Now() time.Time { return c.Clock.Now().Add(time.Duration(c.Offset.Load())) }

// A WatchedDialer counts the open connections and the writes of one node or client, and can make
// those writes hang.
type WatchedDialer struct {
	Open, Writes atomic.Int64
	Hung         atomic.Bool
}

// Dial is like the function [Dial].
func (d *WatchedDialer) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	d.Open.Add(1)
	return &watchedConn{Conn: conn, dialer: d}, nil
}

type watchedConn struct {
	net.Conn
	dialer *WatchedDialer
	closed sync.Once
}

func (c *watchedConn) Write(p []byte) (int, error) {
	for c.dialer.Hung.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	c.dialer.Writes.Add(1)
	return c.Conn.Write(p)
}

func (c *watchedConn) Close() error {
	c.closed.Do(func() { c.dialer.Open.Add(-1) })
	return c.Conn.Close()
}

// stallingConn stops receiving while stalled is set, like a connection to a node that does not run.
type stallingConn struct {
	net.Conn
	stalled *atomic.Bool
}

func (c stallingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	for c.stalled.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	return n, err
}

// LaggingConn delays what it receives by the number of nanoseconds in Lag.
type LaggingConn struct {
	net.Conn
	Lag *atomic.Int64
}

// Read implements net.Conn.
func (c LaggingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	time.Sleep(time.Duration(c.Lag.Load()))
	return n, err
}

// RenameProvider makes a simulated NIC pass for another transport.
func RenameProvider(p rdma.Provider, transport string) rdma.Provider {
	return renamedProvider{p, transport}
}

type renamedProvider struct {
	rdma.Provider
	name string
}

func (p renamedProvider) Name() string { return p.name }
