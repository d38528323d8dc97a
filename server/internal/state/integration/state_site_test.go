package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

func neverAnswer(ctx context.Context, _ string) error {
	<-ctx.Done()
	return ctx.Err()
}

func failWith(err error) requestHook {
	return func(context.Context, string) error { return origin.Answered(err) }
}

// A hookedStore is one node's way to a directory.
type hookedStore struct {
	dir  atomic.Pointer[string]
	hook atomic.Pointer[requestHook]
}

func (s *hookedStore) define(name, dir string) origin.Store {
	s.dir.Store(&dir)
	return origin.Store{URL: "s3://" + name + "/", Open: func(path string) (origin.Driver, error) {
		return hookedDriver{store: s, path: path}, nil
	}}
}

// hookedDriver implements what states and small uploads need, and the start of large ones.
type hookedDriver struct {
	origin.ReadOnly
	store *hookedStore
	path  string
}

func (d hookedDriver) begin(ctx context.Context, op string) (origin.Driver, error) {
	if hook := d.store.hook.Load(); hook != nil && *hook != nil {
		if err := (*hook)(ctx, op); err != nil {
			return nil, err
		}
	}
	return dirstore.New(*d.store.dir.Load()).Open(d.path)
}

func (hookedDriver) Close() error { return nil }

func (d hookedDriver) Prepare(ctx context.Context) error {
	dir, err := d.begin(ctx, "prepare")
	if err != nil {
		return err
	}
	return dir.Prepare(ctx)
}

func (d hookedDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	obj, _, err := d.Inspect(ctx, key)
	return obj, err
}

func (d hookedDriver) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	dir, err := d.begin(ctx, "stat "+key)
	if err != nil {
		return origin.Object{}, "", err
	}
	return dir.Inspect(ctx, key)
}

func (d hookedDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	dir, err := d.begin(ctx, "read "+r.Key)
	if err != nil {
		return origin.Object{}, nil, err
	}
	return dir.Read(ctx, r)
}

func (d hookedDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	dir, err := d.begin(ctx, "list "+d.path)
	if err != nil {
		return origin.Page{}, err
	}
	return dir.List(ctx, q)
}

func (d hookedDriver) Put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	dir, err := d.begin(ctx, "put "+w.Key)
	if err != nil {
		return "", err
	}
	// A request that has been sent arrives, however late.
	return dir.Put(context.WithoutCancel(ctx), w, data)
}

func (d hookedDriver) Delete(ctx context.Context, w origin.Write) error {
	dir, err := d.begin(ctx, "delete "+w.Key)
	if err != nil {
		return err
	}
	return dir.Delete(ctx, w)
}

func (d hookedDriver) CreateUpload(ctx context.Context, w origin.Write) (string, error) {
	dir, err := d.begin(ctx, "create "+w.Key)
	if err != nil {
		return "", err
	}
	return dir.CreateUpload(ctx, w)
}

func (d hookedDriver) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload,
) (string, error) {
	dir, err := d.begin(ctx, "part "+u.Key)
	if err != nil {
		return "", err
	}
	return dir.PutPart(ctx, u, p, data)
}

// A site has the directories that outlive clusters: the store "files" with the origins "data" and "runs",
// and the store "states".
type site struct {
	t             *testing.T
	files, states string
}

func withSite(t *testing.T, f func(*testing.T, *site)) {
	servertest.Virtual(t, func(t *testing.T) {
		s := &site{t: t, files: t.TempDir(), states: t.TempDir()}
		for i := range 20 {
			s.write(fmt.Sprint("data/train/", i), "sample")
		}
		f(t, s)
	})
}

func (s *site) write(name, contents string) {
	path := filepath.Join(s.files, name)
	require.NoError(s.t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(s.t, os.WriteFile(path, []byte(contents), 0o600))
}

func (s *site) has(name string) bool {
	_, err := os.Stat(filepath.Join(s.files, name))
	return err == nil
}

// objects returns the paths of the files under a directory of the state "main", sorted.
func (s *site) objects(dir string) []string {
	var paths []string
	root := filepath.Join(s.states, "main", dir)
	// A directory disappears with its last file, which can happen during the walk.
	require.NoError(s.t, filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil && !d.IsDir() {
			paths = append(paths, path)
		}
		return err
	}))
	return paths
}

// contents returns the visible files of all states.
func (s *site) contents() map[string]string {
	files := map[string]string{}
	require.NoError(s.t, filepath.WalkDir(s.states, func(path string, d fs.DirEntry, err error) error {
		if filepath.Base(path) == origin.UploadDir {
			return fs.SkipDir
		}
		if err != nil || d.IsDir() {
			return err
		}
		data, err := os.ReadFile(path)
		files[path] = string(data)
		return err
	}))
	return files
}

// stateCluster is a cluster of a site that requires tokens. By default it keeps the state "main".
type stateCluster struct {
	*servertest.Cluster
	ctx           context.Context
	files, states []hookedStore // by node
	cfg           core.Config
	admin         *admin.Client
}

// configure returns a cluster that has not been started.
func (s *site) configure(nodes int, change ...func(*server.Config)) *stateCluster {
	c := &stateCluster{
		Cluster: servertest.New(s.t, servertest.FounderConfigs(s.t, nodes, 2)),
		ctx:     s.t.Context(),
		files:   make([]hookedStore, nodes),
		states:  make([]hookedStore, nodes),
	}
	auth := server.AuthConfig{
		Mode:           server.AuthTokens,
		RootTokenFile:  servertest.SecretFile(s.t, servertest.RootToken),
		PeerSecretFile: servertest.SecretFile(s.t, servertest.PeerSecret),
		AllowPlaintext: true,
	}
	c.cfg = core.Config{Config: kvd.Config{
		Dialer:              servertest.Dial,
		Transport:           kvd.TransportGRPC,
		TokenFile:           auth.RootTokenFile,
		AllowPlaintextToken: true,
	}}
	for i := range c.Configs {
		cfg := &c.Configs[i]
		cfg.Auth = auth
		cfg.DisableBalancing = true
		cfg.State = "s3://states/main"
		cfg.Stores = []origin.Store{c.files[i].define("files", s.files), c.states[i].define("states", s.states)}
		for _, f := range change {
			f(cfg)
		}
		c.cfg.Endpoints = append(c.cfg.Endpoints, cfg.ListenAddr)
	}
	return c
}

func (s *site) start(nodes int, change ...func(*server.Config)) *stateCluster {
	c := s.configure(nodes, change...)
	c.run()
	return c
}

// startFirst starts a cluster with the namespaces "data", whose head is tagged "v1", and "runs".
func (s *site) startFirst(nodes int, change ...func(*server.Config)) *stateCluster {
	c := s.start(nodes, change...)
	c.create(admin.NamespaceSpec{Name: "data", Origin: "s3://files/data"})
	c.create(admin.NamespaceSpec{Name: "runs", Origin: "s3://files/runs", Writable: true})
	c.listAndTag("v1")
	return c
}

func (c *stateCluster) run() {
	c.T.Helper()
	var all []int
	for i := range c.states {
		all = append(all, i)
	}
	c.MustStart(all...)
	a, err := admin.Dial(c.cfg.Config)
	require.NoError(c.T, err)
	c.T.Cleanup(func() { require.NoError(c.T, a.Close()) })
	c.admin = a
}

func (c *stateCluster) create(spec admin.NamespaceSpec) {
	c.T.Helper()
	_, err := c.admin.CreateNamespace(c.ctx, spec)
	require.NoError(c.T, err)
}

func (c *stateCluster) dialAs(namespace, token string) (*core.Client, error) {
	cfg := c.cfg
	cfg.Namespace = namespace
	cfg.TokenFile = servertest.SecretFile(c.T, token)
	cl, err := core.Dial(c.ctx, cfg)
	if err == nil {
		c.T.Cleanup(func() { require.NoError(c.T, cl.Close()) })
	}
	return cl, err
}

func (c *stateCluster) dial(namespace string) *core.Client {
	c.T.Helper()
	cl, err := c.dialAs(namespace, servertest.RootToken)
	require.NoError(c.T, err)
	return cl
}

func (c *stateCluster) listAndTag(tag string) (revision string) {
	c.T.Helper()
	data := c.dial("data")
	revision, err := data.Tag(c.ctx, tag, "")
	require.NoError(c.T, err)
	return revision
}

// requireSamples reads all of a revision of "data", and returns its ID.
func (c *stateCluster) requireSamples(name string, count int) (revision string) {
	c.T.Helper()
	at, err := c.dial("data").At(c.ctx, name)
	require.NoError(c.T, err)
	c.requireEpoch(at, count)
	return at.Revision()
}

func (c *stateCluster) requireEpoch(at *core.Client, count int) {
	c.T.Helper()
	for item, err := range at.List(c.ctx, nil) {
		require.NoError(c.T, err)
		require.Equal(c.T, "sample", string(item.Value))
		count--
	}
	require.Zero(c.T, count)
}

func (c *stateCluster) save(runs *core.Client, key string) error {
	_, err := runs.Put(c.ctx, []byte(key), []byte("checkpoint"))
	return err
}

// requireSaveTimesOut requires that the cluster refuses a new key until the client gives up.
func (c *stateCluster) requireSaveTimesOut(runs *core.Client, key string) {
	c.T.Helper()
	err := c.save(runs, key)
	// The client cannot know the outcome if its deadline passes before the last refusal arrives.
	if !errors.Is(err, kvd.ErrOutcomeUnknown) {
		require.ErrorIs(c.T, err, kvd.ErrUnavailable)
	}
	_, err = runs.Get(c.ctx, []byte(key))
	require.ErrorIs(c.T, err, kvd.ErrNotFound)
}

func (c *stateCluster) flush(runs *core.Client, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(c.ctx, limit)
	defer cancel()
	return runs.Flush(ctx, nil, nil)
}

// kill stops all nodes without any of the steps of a shutdown.
func (c *stateCluster) kill() {
	for i := range c.Nodes {
		c.killNode(i)
	}
}

// killNode stops a node without letting it save the state or release the lease.
func (c *stateCluster) killNode(i int) {
	if n := c.Nodes[i]; n != nil {
		require.NoError(c.T, n.Kill())
	}
	c.StopNode(i)
}

// terminate stops all nodes at once, as a signal to a job does.
func (c *stateCluster) terminate() {
	var wg sync.WaitGroup
	for i, n := range c.Nodes {
		wg.Go(func() {
			assert.Empty(c.T, n.Flush(c.ctx, func(*kvdv1.Backlog) {}))
			c.StopNode(i)
		})
	}
	wg.Wait()
}

func setHook(stores []hookedStore, hook requestHook) {
	for i := range stores {
		stores[i].hook.Store(&hook)
	}
}

func (c *stateCluster) reasons() (codes []health.Code, text string) {
	report, err := c.admin.Report(c.ctx)
	require.NoError(c.T, err)
	for _, r := range health.Check(report, health.Limits{}).Reasons {
		switch r.Code {
		case health.StateFailing, health.AwaitingLease, health.Replaced, health.PossibleLoss:
			codes = append(codes, r.Code)
			text += r.Text + "\n"
		}
	}
	slices.Sort(codes)
	return codes, text
}

// awaitReasons waits until health reports exactly the given reasons about the state, in alphabetical order.
func (c *stateCluster) awaitReasons(want ...health.Code) (text string) {
	c.T.Helper()
	var codes []health.Code
	for range 100 {
		if codes, text = c.reasons(); slices.Equal(codes, want) {
			return text
		}
		time.Sleep(500 * time.Millisecond)
	}
	require.Equal(c.T, want, codes, text)
	return text
}

func (c *stateCluster) holds() bool {
	return c.Nodes[0].Cluster.StateLease.Get().GetStatus() == kvdv1.StateLease_STATUS_HELD
}
