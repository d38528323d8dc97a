//go:build linux

package agent

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clientname"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// settings configures an SDK client, including its credentials. The agent reads no credentials for a
// cluster from its own environment, so one connection can never use another's. Those for an origin do
// come from there, so Python starts an agent for each environment that uses the local cache.
type settings struct {
	Endpoints           string        `json:"endpoints"`
	Namespace           string        `json:"namespace"`
	Writable            bool          `json:"writable"`
	Local               bool          `json:"local"` // no cluster is configured
	ClusterID           string        `json:"cluster_id"`
	Timeline            kvd.Timeline  `json:"timeline"` // empty for a new Python client
	Transport           string        `json:"transport"`
	RequireRDMA         bool          `json:"require_rdma"`
	Timeout             time.Duration `json:"timeout"`
	AwaitOrigin         bool          `json:"await_origin"` // Timeout pauses during an outage
	Token               string        `json:"token"`
	TokenFile           string        `json:"token_file"`
	AllowPlaintextToken bool          `json:"allow_plaintext_token"`
	TLS                 bool          `json:"tls"`
	TLSVariable         string        `json:"kvd_tls"` // the text of KVD_TLS, unless the caller has chosen TLS
	CA                  string        `json:"ca"`
	Cert                string        `json:"cert"`
	Key                 string        `json:"key"`
	ServerName          string        `json:"server_name"`
	RequireTLS          bool          `json:"require_tls"`
	AllowPlaintextReads bool          `json:"allow_plaintext_reads"`
	// StoreVariables holds Python's variables that select an object store, and KVD_JOB, as NAME=VALUE and
	// separated by NUL bytes. A map would not be comparable.
	StoreVariables string `json:"store_variables"`
}

func (s settings) getenv(name string) string {
	for variable := range strings.SplitSeq(s.StoreVariables, "\x00") {
		if value, ok := strings.CutPrefix(variable, name+"="); ok {
			return value
		}
	}
	return ""
}

// resolve parses what Python has passed on as its user wrote it, so that the text means the same as in kvctl.
func (s settings) resolve() (settings, error) {
	useTLS, err := parse.Variable("KVD_TLS", s.TLSVariable, parse.Bool)
	if err != nil {
		return s, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if useTLS {
		s.TLS = true
		s.Local = false // only a cluster has TLS, so one is meant even if its endpoints are missing
	}
	for _, path := range []*string{&s.TokenFile, &s.CA, &s.Cert, &s.Key} {
		text := *path
		if *path, err = parse.Path(text); err != nil {
			return s, fmt.Errorf("%w: %s: %w", kvd.ErrInvalid, parse.Quote(text), err)
		}
	}
	return s, nil
}

func (s settings) dial(ctx context.Context, name string, log *slog.Logger) (*core.Client, error) {
	cfg, err := s.config(name, log)
	if err != nil {
		return nil, err
	}
	return core.Dial(ctx, cfg)
}

func (s settings) config(name string, log *slog.Logger) (_ core.Config, err error) {
	cfg := core.Config{Config: kvd.Config{
		Namespace: s.Namespace, Writable: s.Writable,
		ClusterID: s.ClusterID,
		Transport: s.Transport, RequireRDMA: s.RequireRDMA,
		DialTimeout: s.Timeout, CallTimeout: s.Timeout,
		Token: s.Token, TokenFile: s.TokenFile, AllowPlaintextToken: s.AllowPlaintextToken,
		RequireTLS: s.RequireTLS, AllowPlaintextReads: s.AllowPlaintextReads,
		ClientName: name, Logger: log,
	}}
	if cfg.Endpoints, err = parse.Words(s.Endpoints); err != nil {
		return cfg, fmt.Errorf("%w: endpoints %s: %w", kvd.ErrInvalid, parse.Quote(s.Endpoints), err)
	}
	cfg.Timeline = s.Timeline
	cfg.Env = s.getenv
	// fsspec also opens the URLs that it finds in paths, but never as writable.
	cfg.DerivedURL = !s.Writable
	files := kvd.TLSFiles{CA: s.CA, Cert: s.Cert, Key: s.Key, ServerName: s.ServerName}
	if s.TLS || files != (kvd.TLSFiles{}) {
		cfg.TLS, err = core.LoadTLS(files)
		cfg.CAFile = s.CA
	}
	return cfg, err
}

// backend is an SDK client shared by connections with the same settings.
type backend struct {
	id       string // random; reveals when a Python client reconnects to a different backend
	settings settings
	logs     logQueue
	log      *slog.Logger // queues its records in the logs field
	buffers  *bufferPool
	handles  handleTables
	meters   *meterSet
	files    revisionFiles
	outages  outage.Tracker
	computed *computedStore
	groups   writeGroups

	cancel context.CancelFunc // ends the reports
	done   chan struct{}      // closed once the reports have ended
	key    settings           // the settings, with the timeline that the client has got
	client *core.Client
	node   localcache.Backend // nil if the client has a cluster
	ended  context.Context    // see lost

	refs int // number of connections using this backend; guarded by backendSet.mu
}

// backendSet holds the backends in use. The zero value is an empty set.
type backendSet struct {
	breakers breakerSet

	mu       sync.Mutex
	backends []*backend
}

// acquire returns a backend for resolved settings, which the caller must release. The id is that of the backend that
// the caller's Python client has used so far, if any. A new backend identifies itself to the nodes by the given name.
//
// A new Python client must not inherit what the cluster has told an earlier one. That one's timeline may be
// fenced, and other namespaces may since have begun to serve its name, its URL or directories under that. So
// acquire dials, and shares an older backend only if that has got the same answers.
func (set *backendSet) acquire(ctx context.Context, s settings, name, id string) (*backend, error) {
	isOwn := func(b *backend) bool { return b.id == id && b.key == s }
	if b := set.share(isOwn, nil); b != nil {
		return b, nil
	}
	dialed, err := dialBackend(ctx, s, name)
	if err != nil {
		return nil, err
	}
	isEqual := func(b *backend) bool { return b.key == dialed.key && b.client.SameLocation(dialed.client) }
	b := set.share(isEqual, dialed)
	if b != dialed {
		dialed.close()
	}
	return b, nil
}

// share adds a reference to a backend that matches and is not lost. If there is none, it adds fallback to the
// set and returns that, which may be nil.
func (set *backendSet) share(matches func(*backend) bool, fallback *backend) *backend {
	set.mu.Lock()
	defer set.mu.Unlock()
	for _, b := range set.backends {
		if !b.lost() && matches(b) {
			b.refs++
			return b
		}
	}
	if fallback != nil {
		fallback.refs++
		set.backends = append(set.backends, fallback)
	}
	return fallback
}

func (set *backendSet) release(b *backend) {
	set.mu.Lock()
	b.refs--
	if b.refs > 0 {
		set.mu.Unlock()
		return
	}
	set.backends = slices.DeleteFunc(set.backends, func(other *backend) bool { return other == b })
	set.mu.Unlock()
	b.close()
}

// dialBackend connects to the cluster or the local cache. The context bounds only the attempt.
func dialBackend(ctx context.Context, s settings, name string) (_ *backend, err error) {
	b := &backend{
		id:       rand.Text(),
		settings: s,
		key:      s,
		logs:     make(logQueue, maxQueuedLogs),
		meters:   newMeterSet(monotonic),
		groups:   newWriteGroups(),
		done:     make(chan struct{}),
	}
	b.log = slog.New(slog.NewJSONHandler(b.logs, nil))
	name = clientname.WithJob(name, s.getenv(clientname.JobVariable))
	if s.Local {
		b.client, b.node, err = s.dialLocal(ctx, name, b.log)
	} else {
		b.client, err = s.dial(ctx, name, b.log)
	}
	switch {
	case err != nil:
		return nil, err
	case s.Local:
		b.ended = b.node.Lost()
	default:
		b.ended = b.client.WatchDrop()
	}
	b.buffers = &bufferPool{devices: b.client, log: b.log}
	b.key.Timeline = b.client.Timeline()
	b.computed = newComputedStore(b, name)
	lifetime, cancel := context.WithCancel(context.Background())
	b.cancel = cancel
	go func() {
		defer close(b.done)
		b.meters.runReports(lifetime, b.client)
	}()
	return b, nil
}

func (b *backend) close() {
	b.cancel()
	<-b.done
	b.computed.close()
	b.buffers.drain()
	_ = b.client.Close() // there is no caller left to report an error to
	if b.node != nil {
		b.node.Close()
	}
}

const maxQueuedLogs = 256

type logRecord = json.RawMessage

// logQueue holds log records until the next response carries them to Python.
type logQueue chan logRecord

// Write queues one record, or drops it if the queue is full.
func (q logQueue) Write(p []byte) (int, error) {
	select {
	case q <- slices.Clone(p):
	default:
	}
	return len(p), nil
}

func (q logQueue) drain() (records []logRecord) {
	for {
		select {
		case r := <-q:
			records = append(records, r)
		default:
			return records
		}
	}
}
