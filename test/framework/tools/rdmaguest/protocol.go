//go:build linux

package main

import (
	"encoding/json"
	"fmt"
	"io"
	"sync"
	"time"
)

// job describes what the guest runs. The host writes it to jobFile in the initramfs.
type job struct {
	Argv    []string
	Env     []string
	Dir     string
	Modules []string // module paths in load order
	Devices bool     // create rxe0 and siw0
	Timeout time.Duration
}

const (
	jobFile   = "/rdmaguest.json"
	selfFile  = "/rdmaguest"
	portName  = "org.kvd.rdmaguest"
	jobDir    = "/job"
	guestPath = "/usr/sbin:/usr/bin:/busybox"
)

// frame is a message from the guest to the host, sent as a line of JSON on the virtio port.
type frame struct {
	Kind string
	Data []byte `json:",omitempty"`
	Code int    `json:",omitempty"`
}

const (
	kindStdout = "stdout" // Data is program output.
	kindStderr = "stderr" // Data is program error output.
	kindError  = "error"  // Data describes a failure of the guest itself.
	kindExit   = "exit"   // Code is the exit code. This is the last frame.
)

// frameWriter encodes frames. It is safe for concurrent use.
type frameWriter struct {
	mu sync.Mutex
	w  io.Writer
}

func (f *frameWriter) send(fr frame) error {
	b, err := json.Marshal(fr)
	if err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	_, err = f.w.Write(append(b, '\n'))
	return err
}

// stream is a writer whose bytes become frames of one kind.
type stream struct {
	f    *frameWriter
	kind string
}

func (s stream) Write(p []byte) (int, error) {
	if err := s.f.send(frame{Kind: s.kind, Data: p}); err != nil {
		return 0, err
	}
	return len(p), nil
}

// receiver forwards the guest's output to the host's writers.
type receiver struct {
	stdout, stderr io.Writer
}

// guestError is a failure reported by the guest's runner rather than by the program.
type guestError struct{ text string }

func (e guestError) Error() string { return "guest: " + e.text }

// receive processes frames until it receives the program's exit code.
func (r receiver) receive(from io.Reader) (code int, err error) {
	dec := json.NewDecoder(from)
	for {
		var f frame
		if err := dec.Decode(&f); err != nil {
			return 0, fmt.Errorf("guest disconnected without an exit code: %w", err)
		}
		switch f.Kind {
		case kindStdout:
			_, err = r.stdout.Write(f.Data)
		case kindStderr:
			_, err = r.stderr.Write(f.Data)
		case kindError:
			err = guestError{string(f.Data)}
		case kindExit:
			return f.Code, nil
		default:
			err = fmt.Errorf("guest sent a frame of unknown kind %q", f.Kind)
		}
		if err != nil {
			return 0, err
		}
	}
}
