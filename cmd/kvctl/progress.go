package main

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"
)

// progressInterval is the minimum time between progress messages.
const progressInterval = 5 * time.Second

// progress reports bytes processed, as a bar on a terminal and as periodic lines otherwise.
type progress struct {
	out   io.Writer
	title string
	tty   bool

	mu        sync.Mutex
	bar       *progressbar.ProgressBar
	total     uint64 // 0 if unknown
	done      uint64
	lastPrint time.Time
}

func newProgress(out io.Writer, title string) *progress {
	return &progress{out: out, title: title, lastPrint: time.Now(), tty: isTerminal(out)}
}

// setTotal resets the progress and sets the expected size, which is 0 if unknown.
func (p *progress) setTotal(bytes uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total, p.done = bytes, 0
	if !p.tty {
		return
	}
	total := int64(bytes)
	if total == 0 {
		total = -1
	}
	p.bar = progressbar.NewOptions64(total, progressbar.OptionSetWriter(p.out), progressbar.OptionSetDescription(p.title),
		progressbar.OptionShowBytes(true), progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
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
	p.printLocked("%s", p.statusLocked())
}

func (p *progress) statusLocked() string {
	if p.total == 0 {
		return humanize.IBytes(p.done)
	}
	return fmt.Sprintf("%s of about %s", humanize.IBytes(p.done), humanize.IBytes(max(p.total, p.done)))
}

// note prints a status message, at most once per progressInterval.
func (p *progress) note(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bar == nil {
		p.printLocked("%s; %s", fmt.Sprintf(format, args...), p.statusLocked())
	}
}

func (p *progress) printLocked(format string, args ...any) {
	if time.Since(p.lastPrint) < progressInterval {
		return
	}
	p.lastPrint = time.Now()
	_, _ = fmt.Fprintf(p.out, "%s: %s\n", p.title, fmt.Sprintf(format, args...))
}

func (p *progress) finish() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.bar != nil {
		_ = p.bar.Finish()
		p.bar = nil
	}
}
