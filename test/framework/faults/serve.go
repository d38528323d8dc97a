//go:build chaos

package faults

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// Clock adds a configurable offset to the system clock. Unlike a real wall clock jump, the offset
// also affects monotonic readings, so it is a stricter test.
type Clock struct {
	clock.Clock
	shift   atomic.Int64
	shifted atomic.Uint64
}

// Now implements clock.Clock.
func (c *Clock) Now() time.Time {
	shift := time.Duration(c.shift.Load())
	if shift != 0 {
		c.shifted.Add(1)
	}
	return c.Clock.Now().Add(shift)
}

// Listener applies fault requests to its Disk, Drive and Clock.
type Listener struct {
	Disk  *Disk
	Drive *Drive
	Clock *Clock

	l          net.Listener
	closeConns context.CancelFunc
	wg         sync.WaitGroup
}

// Listen accepts fault requests on a Unix socket, replacing any stale socket at path.
func Listen(path string) (*Listener, error) {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("faults: remove stale socket: %w", err)
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, fmt.Errorf("faults: open control socket: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := &Listener{
		Disk:       NewDisk(fsutil.Private),
		Drive:      NewDrive(fsutil.Private),
		Clock:      &Clock{Clock: clock.System},
		l:          l,
		closeConns: cancel,
	}
	s.wg.Go(func() { s.accept(ctx) })
	return s, nil
}

func (s *Listener) accept(ctx context.Context) {
	for {
		conn, err := s.l.Accept()
		if err != nil {
			return // the listener was closed
		}
		s.wg.Go(func() { s.serve(ctx, conn) })
	}
}

func (s *Listener) serve(ctx context.Context, conn net.Conn) {
	defer func() { _ = conn.Close() }() // closing twice is harmless
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()
	in := json.NewDecoder(conn)
	out := json.NewEncoder(conn)
	in.DisallowUnknownFields()
	for {
		var cfg Config
		var answer State
		switch err := in.Decode(&cfg); {
		case err == nil:
			answer = s.configure(cfg)
		case errors.Is(err, io.EOF) || errors.As(err, new(*net.OpError)):
			return
		default:
			// The decoder cannot recover from a malformed request, so close the connection.
			answer.Err = err.Error()
			_ = out.Encode(answer)
			return
		}
		if out.Encode(answer) != nil {
			return
		}
	}
}

func (s *Listener) configure(cfg Config) State {
	s.Disk.configure(cfg)
	s.Drive.Set(cfg.Drive)
	s.Clock.shift.Store(int64(cfg.Shift))
	d := s.Disk
	return State{
		Slowed:  d.slowed.Load(),
		Stalled: d.stalled.Load(),
		Failed:  d.failed.Load(),
		Refused: d.refused.Load(),
		Shifted: s.Clock.shifted.Load(),
		Now:     s.Clock.Clock.Now().Add(cfg.Shift),
	}
}

// Close stops the listener and disables all faults.
func (s *Listener) Close() error {
	err := s.l.Close()
	s.closeConns()
	s.wg.Wait()
	s.configure(Config{})
	return err
}
