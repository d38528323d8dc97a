package urlmodel

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// stepTimeout only ends a step that hangs.
const stepTimeout = 2 * time.Minute

// dirs are the directories of the bucket. Their names occur in no message, so that an error which
// reveals one is noticed. One name is a prefix of its sibling's.
var dirs = []string{
	"",
	"vision/",
	"vision/pets/",
	"vision/pets/cats/",
	"vision/pets/dogs/",
	"vision/trials/",
	"vision/trials/alpha/",
	"vision/trials2/",
	"speech/",
	"speech/clips/",
}

// A Bucket gives access to an origin behind the cluster's back.
type Bucket interface {
	// Put creates or replaces an object.
	Put(key string, data []byte)
	// Delete removes an object.
	Delete(key string)
	// Contents returns the data of an object, or nil if there is none.
	Contents(key string) []byte
}

// A Fault affects the requests that are sent to the bucket for some time. It replaces any earlier Fault.
type Fault struct {
	Duration     time.Duration
	OnlyListings bool
	// Latency delays each response. If it is zero, the requests fail as in an outage instead.
	Latency time.Duration
}

// Config describes a run.
type Config struct {
	Seed  uint64
	Steps int
	// Bucket is empty at first. URL is its URL, and ends in a slash.
	Bucket Bucket
	URL    string
	// Operator connects to a new cluster that requires tokens. It has an operator's Token.
	Operator core.Config
	// Open opens a session, as [OpenSDK] does.
	Open func(context.Context, core.Config) (Session, error)
	// OpenLocal opens a session without the cluster. Its argument has only Namespace, Writable and MaxAge.
	OpenLocal func(context.Context, core.Config) (Session, error)
	// TTLs are those from which each session chooses one.
	TTLs []time.Duration
	// MaxPause is the longest time for which all users are idle. Each run has one such pause.
	MaxPause time.Duration
	// Inject, if set, makes the bucket misbehave for kvd. The Bucket's own methods are not affected.
	Inject func(Fault)
	// IdleTime, if set, is that after which the cluster collects a namespace. Tokens then lapse for longer,
	// and Open gets a TokenFile.
	IdleTime time.Duration
}

// A handle is an open session.
type handle struct {
	Session
	id       int
	user     *user
	dir      string
	writable bool
	opened   time.Time
	ttl      time.Duration

	namespace uint32    // the ID of the one that it has opened
	origin    string    // the directory of that namespace
	nested    []string  // the boundaries that were inside its directory when it opened
	displaced time.Time // when it was last displaced, if ever
	fenced    bool      // whether it was writable until it was displaced
}

// localUser opens the sessions without the cluster.
var localUser = &user{name: "local", grants: grants{"": readWrite}}

func (h *handle) inCluster() bool { return h.user != localUser }

func (h *handle) isDisplaced() bool { return !h.displaced.IsZero() }

// isSettled reports whether h has had the time to move to the namespace that serves its URL.
func (h *handle) isSettled() bool { return time.Since(h.displaced) > moveTime }

// mayUse reports whether h may be reading through the namespace with the given origin.
func (h *handle) mayUse(origin string) bool {
	return h.origin == origin || (h.isDisplaced() && strings.HasPrefix(h.dir, origin))
}

// relative returns h's name for a key of the bucket.
func (h *handle) relative(key string) string { return strings.TrimPrefix(key, h.dir) }

// listsFrom returns the viewpoint of a listing that begins now.
func (h *handle) listsFrom() viewpoint {
	if time.Since(h.opened) < h.ttl {
		return viewpoint{inCluster: h.inCluster(), since: h.opened}
	}
	return viewpoint{inCluster: h.inCluster(), since: time.Now().Add(-h.ttl)}
}

// readsFrom returns the viewpoint of a read that begins now.
func (h *handle) readsFrom() viewpoint {
	if h.writable {
		return viewpoint{inCluster: h.inCluster(), since: time.Now()}
	}
	return h.listsFrom()
}

func (h *handle) String() string { return fmt.Sprintf("#%d (%s at /%s)", h.id, h.user.name, h.dir) }

type run struct {
	cfg       Config
	t         *testing.T
	rand      *rand.Rand
	admin     *admin.Client
	model     model
	root      *user
	tenants   []*user // those with a valid token
	handles   []*handle
	serial    int
	requested map[string]bool   // the directories for which a boundary was ever requested
	named     map[string]bool   // the origins of named namespaces
	ids       map[string]string // of revisions, by directory and objects
	written   []string          // the key of each change, the oldest first
	began     time.Time
	history   []string
}

// Run takes the steps that a seed chooses. At the first result that the model does not allow, it fails
// the test and logs the steps so far.
func Run(t *testing.T, cfg Config) {
	operator, err := admin.Dial(cfg.Operator.Config)
	require.NoError(t, err)
	r := &run{
		cfg:       cfg,
		t:         t,
		rand:      rand.New(rand.NewPCG(cfg.Seed, 0)),
		admin:     operator,
		model:     newModel(),
		root:      &user{name: "root", token: cfg.Operator.Token, grants: grants{"": readWrite}},
		requested: map[string]bool{},
		named:     map[string]bool{},
		ids:       map[string]string{},
		began:     time.Now(),
	}
	defer r.stop()
	r.fillBucket()
	if !r.oneIn(3) {
		r.take(r.grantProject)
	}
	steps := r.chooseSteps()
	for i := range cfg.Steps {
		if i == cfg.Steps/2 {
			r.sleep(cfg.MaxPause)
		}
		r.take(pick(r, steps))
	}
	r.take(r.finish)
}

func (r *run) stop() {
	if r.t.Failed() {
		r.t.Logf("the steps of seed %d:\n%s", r.cfg.Seed, strings.Join(r.history, "\n"))
	}
	for _, h := range r.handles {
		_ = h.Close() // only a failed run leaves handles
	}
	require.NoError(r.t, r.admin.Close())
}

// fillBucket gives each directory an object that never changes, and one that may.
func (r *run) fillBucket() {
	for _, dir := range dirs {
		for _, name := range []string{"fixed", writtenNames[0]} {
			v := r.model.newVersion(absent)
			r.cfg.Bucket.Put(dir+name, []byte(r.model.values[v]))
			r.model.store(dir+name, v)
		}
	}
}

func (r *run) take(s step) {
	ctx, cancel := context.WithTimeout(r.t.Context(), stepTimeout)
	defer cancel()
	s(ctx)
}

// finish checks that every write reaches the bucket, and that everyone then sees it.
func (r *run) finish(ctx context.Context) {
	r.flush(ctx, r.tryOpen(ctx, r.root, "", false))
	for len(r.handles) > 0 {
		r.list(ctx, r.handles[0])
		r.getAll(ctx, r.handles[0])
		r.close(ctx, r.handles[0])
	}
}

func filter[T any](all []T, keep func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return !keep(v) })
}

func pick[T any](r *run, from []T) T { return from[r.rand.IntN(len(from))] }

func (r *run) oneIn(n int) bool { return r.rand.IntN(n) == 0 }

// pickUser returns a user, and the directory of one of its grants.
func (r *run) pickUser() (*user, string) {
	if len(r.tenants) == 0 || r.oneIn(3) {
		return r.root, ""
	}
	u := pick(r, r.tenants)
	return u, pick(r, u.dirs())
}

// pickAncestor returns a directory through which u may read a key.
func (r *run) pickAncestor(u *user, key string) string {
	return pick(r, filter(dirs, func(dir string) bool { return strings.HasPrefix(key, dir) && u.allow(read, dir) }))
}

// pickDir returns dir or a directory under it.
func (r *run) pickDir(dir string) string {
	inside := filter(dirs, func(d string) bool { return strings.HasPrefix(d, dir) })
	return pick(r, append(inside, dir))
}

// pickKey returns a key under dir that may be written. It prefers those that have just changed, because
// the cluster has records of them.
func (r *run) pickKey(dir string) string {
	for _, key := range slices.Backward(r.written) {
		if r.oneIn(4) {
			break
		}
		if strings.HasPrefix(key, dir) && r.oneIn(2) {
			return key
		}
	}
	return r.pickDir(dir) + pick(r, writtenNames)
}

func (r *run) nextSerial() int {
	r.serial++
	return r.serial
}

func (r *run) logf(format string, args ...any) {
	elapsed := fmt.Sprintf("%8.3f ", time.Since(r.began).Seconds())
	r.history = append(r.history, elapsed+fmt.Sprintf(format, args...))
}

// namespaceMention matches the word, and a generated name such as runs-ccf2a456.
var namespaceMention = regexp.MustCompile(`\b[a-z0-9]+-[0-9a-f]{8}\b|[Nn]amespace`)

// requireFailure checks that err is one of the wanted errors, and that h's user may see its text.
func (r *run) requireFailure(h *handle, err error, wanted ...error) {
	r.t.Helper()
	require.Error(r.t, err, "expected one of %q", wanted)
	r.logf("    %v", err)
	matches := func(want error) bool { return errors.Is(err, want) }
	require.True(r.t, matches(ErrUnclassified) || slices.ContainsFunc(wanted, matches), "%v is none of %q", err, wanted)
	if h.user == r.root {
		return
	}

	text := strings.ReplaceAll(err.Error(), r.cfg.URL, "/")
	if !r.named[h.origin] {
		require.NotRegexp(r.t, namespaceMention, text)
	}
	for _, dir := range dirs {
		known := h.user.overlap(dir) || strings.HasPrefix(h.dir, dir)
		if !known {
			require.NotRegexp(r.t, `\b`+path.Base(dir)+`\b`, text, "the error reveals another tenant's directory")
		}
	}
}
