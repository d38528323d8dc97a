package main

import (
	"context"
	"fmt"
	"sort"
	"strings"
)

// key holds a key as both string and bytes, to avoid conversions in the measured loop.
type key struct {
	index uint64
	text  string
	bytes []byte
}

// conn is one worker's handle on a system. Handles may share a network connection, depending on the
// client library.
type conn interface {
	// get returns a value that is valid until the next call.
	get(ctx context.Context, k key) ([]byte, error)
	// put stores value and does not retain it.
	put(ctx context.Context, k key, value []byte) error
}

// system is a store under test. start launches it on loopback with data under dir and waits until
// it is ready. stop may be called after a failed start.
type system interface {
	name() string
	start(ctx context.Context, dir string, w workload) error
	conn() (conn, error)
	// describe must be called after start.
	describe() description
	// pids returns the server process IDs.
	pids() []int
	stop() error
}

// description identifies a system in the report.
type description struct {
	Version string `json:"version"`
	// Settings lists the configuration that affects the results.
	Settings map[string]string `json:"settings"`
}

// annotator is implemented by systems that add notes to the report.
type annotator interface{ notes() []string }

// options holds the kvd-specific settings.
type options struct {
	transport   string
	consistency string
	kvdBinary   string // empty to build from source
}

// factories maps system names to constructors.
var factories = map[string]func(options) system{
	"kvd":       func(o options) system { return &kvdSystem{opt: o} },
	"memcached": func(options) system { return &memcachedSystem{} },
	"redis":     func(options) system { return &redisSystem{} },
	"etcd":      func(options) system { return &etcdSystem{} },
	"floor":     func(options) system { return &floorSystem{} },
}

// makeSystems parses a list such as "kvd,memcached".
func makeSystems(list string, o options) ([]system, error) {
	var out []system
	seen := map[string]bool{}
	for _, name := range strings.Split(list, ",") {
		name = strings.TrimSpace(name)
		mk, ok := factories[name]
		if !ok {
			var known []string
			for n := range factories {
				known = append(known, n)
			}
			sort.Strings(known)
			return nil, fmt.Errorf("unknown system %q: must be one of %s", name, strings.Join(known, ", "))
		}
		if seen[name] {
			return nil, fmt.Errorf("system %q is listed twice", name)
		}
		seen[name] = true
		out = append(out, mk(o))
	}
	return out, nil
}
