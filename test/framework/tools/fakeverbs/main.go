// Command fakeverbs runs a fabric of package fakeverbs for tests and benchmarks in other languages, until
// its standard input is closed. Each line of that is a request, which gets one line in response. Both are JSON.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"

	"github.com/kvd-io/kvd/test/framework/fakeverbs"
)

// A request names a host by its number. The next unused number adds one.
type request struct {
	Host                int
	Rails               int    // of a new host
	RegisterNanosPerMiB int64  // of a new host's devices
	MaxPages            *int64 // if set, the argument of Host.SetMaxPages
}

type response struct {
	Env      []string
	Counters fakeverbs.Counters
}

func main() {
	var p program
	defer p.cleanUp()
	fabric := fakeverbs.New(&p)
	var hosts []*fakeverbs.Host
	for in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout); ; {
		var req request
		if in.Decode(&req) != nil {
			return
		}
		if req.Host == len(hosts) {
			added := fabric.AddHost(fakeverbs.Rails(req.Rails)...)
			for i := range req.Rails {
				added.Device(i).RegisterNanosPerMiB.Store(req.RegisterNanosPerMiB)
			}
			hosts = append(hosts, added)
		}
		host := hosts[req.Host]
		if req.MaxPages != nil {
			host.SetMaxPages(*req.MaxPages)
		}
		if out.Encode(response{Env: host.Env(), Counters: host.Counters()}) != nil {
			return
		}
	}
}

// program implements fakeverbs.TB. It exits where a test would fail or be skipped.
type program struct{ cleanups []func() }

func (p *program) Helper()                           {}
func (p *program) Cleanup(f func())                  { p.cleanups = append(p.cleanups, f) }
func (p *program) Errorf(format string, args ...any) { fmt.Fprintf(os.Stderr, format+"\n", args...) }

func (p *program) Skip(args ...any) {
	fmt.Fprintln(os.Stderr, args...)
	p.FailNow()
}

func (p *program) FailNow() {
	p.cleanUp()
	os.Exit(1)
}

func (p *program) cleanUp() {
	cleanups := p.cleanups
	p.cleanups = nil // a cleanup may fail too
	for _, f := range slices.Backward(cleanups) {
		f()
	}
}
