package main

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"

	"github.com/kvd-io/kvd/internal/base/terminal"
)

// progressInterval is the minimum time between progress messages.
const progressInterval = 5 * time.Second

// barWidth leaves room for the title, sizes and times beside a progress bar in a terminal of 80 columns.
const barWidth = 15

// progress reports bytes processed, as a bar on a terminal and as periodic lines otherwise.
type progress struct {
	out   io.Writer
	title string
	tty   bool

	mu        sync.Mutex
	bar       *progressbar.ProgressBar
	total     uint64 // 0 if unknown
	done      uint64
	start     time.Time
	lastPrint time.Time
}

func newProgress(out io.Writer, title string) *progress {
	return &progress{out: out, title: title, start: time.Now(), lastPrint: time.Now(), tty: terminal.Is(out)}
}

// newValueProgress returns a progress reporter for the transfer of one value. It shows no progress
// bar for a small value.
func newValueProgress(out io.Writer, title string, size int64) *progress {
	p := newProgress(out, title)
	if size >= 16<<20 {
		p.setTotal(uint64(size))
	}
	return p
}

// setTotal resets the progress and sets the expected size, which is 0 if unknown.
func (p *progress) setTotal(bytes uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total = bytes
	p.done = 0
	p.start = time.Now()
	if !p.tty {
		return
	}
	total := int64(bytes)
	if total == 0 {
		total = -1
	}
	raw := terminal.NewWriter(p.out).Unwrap()
	p.bar = progressbar.NewOptions64(total, progressbar.OptionSetWriter(raw), progressbar.OptionSetDescription(p.title),
		progressbar.OptionSetWidth(barWidth), progressbar.OptionShowBytes(true), progressbar.OptionUseIECUnits(true),
		progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
}

// addTotal raises the expected size. It must not be called concurrently with other methods.
func (p *progress) addTotal(bytes uint64) {
	if p.total == 0 {
		p.setTotal(bytes)
		return
	}
	p.total += bytes
	if p.bar != nil {
		p.bar.ChangeMax64(int64(p.total))
	}
}

func (p *progress) add(bytes uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done += bytes
	if p.bar != nil {
		if p.total > 0 && p.done > p.total { // the estimate was too low
			p.total = p.done
			p.bar.ChangeMax64(int64(p.done) + 1)
		}
		_ = p.bar.Set64(int64(p.done)) // rendering errors are not fatal
		return
	}
	if p.dueLocked() {
		_, _ = terminal.Fprintf(p.out, "%s: %s\n", p.title, p.statusLocked())
	}
}

// Write counts the bytes of b as processed.
func (p *progress) Write(b []byte) (int, error) {
	p.add(uint64(len(b)))
	return len(b), nil
}

func (p *progress) statusLocked() string {
	rate := float64(p.done) / time.Since(p.start).Seconds()
	status := humanize.IBytes(p.done)
	if p.total > 0 {
		status += " of about " + humanize.IBytes(max(p.total, p.done))
	}
	if p.done > 0 {
		status += ", " + humanize.IBytes(uint64(rate)) + "/s"
	}
	if p.done > 0 && p.done < p.total {
		status += fmt.Sprint(", ETA ", time.Duration(float64(p.total-p.done)/rate)*time.Second)
	}
	return status
}

// note prints a status message, at most once per progressInterval.
func (p *progress) note(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bar == nil && p.dueLocked() {
		_, _ = terminal.Fprintf(p.out, "%s: %s; %s\n", p.title, fmt.Sprintf(format, args...), p.statusLocked())
	}
}

// warn prints err on a line of its own.
func (p *progress) warn(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bar != nil {
		_ = p.bar.Clear()
	}
	_, _ = terminal.Fprintf(p.out, "%s: %s\n", p.title, err)
}

// dueLocked reports whether it is time for another message and, if so, restarts the interval.
func (p *progress) dueLocked() bool {
	if time.Since(p.lastPrint) < progressInterval {
		return false
	}
	p.lastPrint = time.Now()
	return true
}

func (p *progress) finish() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bar != nil {
		_ = p.bar.Finish()
		p.bar = nil
	}
}
