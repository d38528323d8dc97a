//go:build e2e

package mount

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/urlmodel"
)

// TestURLModel runs package urlmodel with sessions that are in turn a mount, a Python program and kvctl.
// A fault in how these interact shows on only a fraction of the seeds, so one seed would hide it.
func TestURLModel(t *testing.T) {
	first := testutil.Seed(t)
	for seed := first; seed < first+3; seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { runURLModel(t, seed) })
	}
}

func runURLModel(t *testing.T, seed uint64) {
	c := ownCluster(t, 1)
	require.NoError(t, os.Remove(c.origin+"/README"))
	t.Setenv("KVD_ENDPOINTS", c.Endpoints()[0])
	newHost(t)
	t.Setenv("PATH", workDir+":"+os.Getenv("PATH")) // for the local cache
	opened := 0
	open := func(ctx context.Context, cfg core.Config) (urlmodel.Session, error) {
		sdk, err := urlmodel.OpenSDK(ctx, cfg)
		if err != nil {
			return nil, err
		}
		commands := kvctlSession{Session: sdk, cfg: cfg, tokenFile: tokenFile(t, cfg.Token)}
		opened++
		switch opened % 3 {
		case 0:
			return commands, nil
		case 1:
			return newMountSession(t, commands), nil
		default:
			return newPythonSession(t, sdk, cfg), nil
		}
	}
	urlmodel.Run(t, urlmodel.Config{
		Seed:      seed,
		Steps:     150,
		Bucket:    dirBucket{t, c.origin},
		URL:       "file://" + c.origin + "/",
		Operator:  c.config(),
		Open:      open,
		OpenLocal: openLocal,
		TTLs:      []time.Duration{time.Minute}, // the default, which Python and kvctl have
		MaxPause:  time.Second,
	})
}

// A localURL is a URL that is open without a cluster.
type localURL interface {
	Dial(context.Context, core.Config) (*core.Client, error)
	Close()
}

type localSession struct {
	urlmodel.Session
	url localURL
}

func openLocal(ctx context.Context, cfg core.Config) (_ urlmodel.Session, err error) {
	var url localURL
	if cfg.Writable {
		url, err = localcache.OpenDirect(cfg.Namespace, localcache.Options{})
	} else {
		url, err = localcache.Open(ctx, cfg.Namespace, localcache.Options{})
	}
	if err != nil {
		return nil, err
	}
	c, err := url.Dial(ctx, core.Config{Config: kvd.Config{MaxAge: cfg.MaxAge}})
	if err != nil {
		url.Close()
		return nil, err
	}
	return localSession{Session: urlmodel.NewSession(c), url: url}, nil
}

func (s localSession) Close() error {
	defer s.url.Close()
	return s.Session.Close()
}

// A dirBucket is a directory.
type dirBucket struct {
	t   *testing.T
	dir string
}

func (b dirBucket) Put(key string, data []byte) {
	path := filepath.Join(b.dir, key)
	require.NoError(b.t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(b.t, os.WriteFile(path, data, 0o644))
}

func (b dirBucket) Delete(key string) { require.NoError(b.t, os.Remove(filepath.Join(b.dir, key))) }

func (b dirBucket) Contents(key string) []byte {
	data, _ := os.ReadFile(filepath.Join(b.dir, key))
	return data
}

func frontEndError(text string, notFound bool) error {
	if notFound {
		return fmt.Errorf("%w: %s", kvd.ErrNotFound, text)
	}
	return fmt.Errorf("%w: %s", urlmodel.ErrUnclassified, text)
}

// A kvctlSession runs a command for each call. The SDK's session keeps the URL open between them.
type kvctlSession struct {
	urlmodel.Session
	cfg       core.Config
	tokenFile string
}

// run runs a command on the URL of a key, or on that of the session if the key is empty.
func (s kvctlSession) run(ctx context.Context, command, key string, args ...string) ([]byte, error) {
	url := strings.TrimSuffix(s.cfg.Namespace, "/") + "/" + key
	return s.kvctl(ctx, command, append([]string{url}, args...)...)
}

func (s kvctlSession) kvctl(ctx context.Context, command string, args ...string) ([]byte, error) {
	const exitNotFound = 3
	args = append([]string{command, "--token-file", s.tokenFile}, args...)
	out, err := exec.CommandContext(ctx, kvctlBin, args...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		mayFindNothing := command == "get" || command == "ls" || command == "flush"
		return nil, frontEndError(string(exit.Stderr), mayFindNothing && exit.ExitCode() == exitNotFound)
	}
	return out, err
}

func (s kvctlSession) do(ctx context.Context, command, key string, args ...string) error {
	_, err := s.run(ctx, command, key, args...)
	return err
}

func (s kvctlSession) Get(ctx context.Context, tag, key string) (string, error) {
	if tag != "" {
		// The key's own directory may have a tag of the same name.
		return s.Session.Get(ctx, tag, key)
	}
	out, err := s.run(ctx, "get", key)
	return string(out), err
}

func (s kvctlSession) List(ctx context.Context, tag string) (map[string]int, error) {
	args := []string{"--output=json"}
	if tag != "" {
		args = append(args, "--revision", tag)
	}
	out, err := s.run(ctx, "ls", "", args...)
	sizes := map[string]int{}
	switch notFound := errors.Is(err, kvd.ErrNotFound); {
	case notFound && tag == "":
		return sizes, nil
	case notFound:
		// The exit code is the same for an unknown tag and for one that has no objects here.
		if tagged, tagErr := s.Session.List(ctx, tag); tagErr == nil && len(tagged) == 0 {
			return sizes, nil
		}
		return nil, frontEndError(err.Error(), false)
	case err != nil:
		return nil, err
	}
	for line := range bytes.Lines(out) {
		var item struct {
			Key  string
			Size int
		}
		if err := json.Unmarshal(line, &item); err != nil {
			return nil, err
		}
		sizes[item.Key] = item.Size
	}
	return sizes, nil
}

func (s kvctlSession) Put(ctx context.Context, key, value string) error {
	// The model expects a session to be refused inside a boundary beneath it. A command on the key's
	// own URL would open that boundary's namespace instead, and succeed.
	if s.SDK().CheckBoundary([]byte(key)) != nil {
		_, err := s.kvctl(ctx, "put", "-n", s.cfg.Namespace, key, value, "--writable")
		return err
	}
	return s.do(ctx, "put", key, value, "--writable")
}

func (s kvctlSession) Delete(ctx context.Context, key string) error {
	return s.do(ctx, "del", key, "--writable")
}

func (s kvctlSession) Flush(ctx context.Context) error {
	err := s.do(ctx, "flush", "")
	if errors.Is(err, kvd.ErrNotFound) {
		return fmt.Errorf("%w: %w", urlmodel.ErrNeverWritten, err)
	}
	return err
}

func (s kvctlSession) Tag(ctx context.Context, name string) (string, error) {
	out, err := s.run(ctx, "tag", "", name, "--output=json")
	if err != nil {
		return "", err
	}
	var result struct{ Revision string }
	err = json.Unmarshal(out, &result)
	return result.Revision, err
}

func (s kvctlSession) DeleteTag(ctx context.Context, name string) error {
	return s.do(ctx, "tag", "", name, "--delete")
}

// A mountSession reads and writes files, and uses kvctl for the rest.
type mountSession struct {
	kvctlSession
	t       *testing.T
	current *mounted
}

func newMountSession(t *testing.T, commands kvctlSession) mountSession {
	s := mountSession{kvctlSession: commands, t: t}
	s.current = s.mount(fmt.Sprint("--writable=", s.cfg.Writable), "--max-age", shortMaxAge.String())
	return s
}

func (s mountSession) mount(args ...string) *mounted {
	return start(s.t, tempDir(s.t), nil, s.cfg.Namespace, append(args, "--token-file", s.tokenFile)...)
}

func fileError(err error) error {
	if err == nil {
		return nil
	}
	return frontEndError(errors.Unwrap(err).Error(), errors.Is(err, fs.ErrNotExist))
}

func (s mountSession) Get(ctx context.Context, tag, key string) (string, error) {
	if tag != "" {
		return s.kvctlSession.Get(ctx, tag, key)
	}
	outlastMaxAge()
	data, err := os.ReadFile(s.current.path(key))
	return string(data), fileError(err)
}

func (s mountSession) List(ctx context.Context, tag string) (map[string]int, error) {
	if tag == "" {
		return s.Walk(ctx)
	}
	if _, err := s.kvctlSession.List(ctx, tag); err != nil {
		return nil, err
	}
	tagged := s.mount("--revision", tag)
	defer tagged.stop(syscall.SIGTERM)
	return fileSizes(tagged.dir)
}

func (s mountSession) Walk(context.Context) (map[string]int, error) {
	outlastMaxAge()
	return fileSizes(s.current.dir)
}

func fileSizes(dir string) (map[string]int, error) {
	sizes := map[string]int{}
	err := fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			sizes[name] = int(info.Size())
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil // another team's delete has just reached the origin
		}
		return err
	})
	return sizes, err
}

func (s mountSession) Put(_ context.Context, key, value string) error {
	outlastMaxAge()
	return fileError(os.WriteFile(s.current.path(key), []byte(value), 0o644))
}

func (s mountSession) Delete(_ context.Context, key string) error {
	outlastMaxAge()
	return fileError(os.Remove(s.current.path(key)))
}

func (s mountSession) Close() error {
	var err error
	if code := s.current.stop(syscall.SIGTERM); code != 0 {
		err = frontEndError(fmt.Sprint("the mount has exited with status ", code), false)
	}
	return errors.Join(err, s.Session.Close())
}

// A pythonSession passes calls to testdata/session.py.
type pythonSession struct {
	urlmodel.Session
	cmd       *exec.Cmd
	requests  io.WriteCloser
	responses *json.Decoder
}

func newPythonSession(t *testing.T, sdk urlmodel.Session, cfg core.Config) pythonSession {
	cmd := exec.Command("python3", "testdata/session.py", cfg.Namespace, fmt.Sprint(cfg.Writable))
	cmd.Env = append(os.Environ(), "KVD_TOKEN="+cfg.Token, "PYTHONPATH=../../python/src")
	cmd.Stderr = os.Stderr
	requests, err := cmd.StdinPipe()
	require.NoError(t, err)
	responses, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	s := pythonSession{Session: sdk, cmd: cmd, requests: requests, responses: json.NewDecoder(responses)}
	// The program must have opened the URL before the next step, which may revoke its token.
	require.NoError(t, s.call(nil, "ping"))
	return s
}

// call stores the call's result in the value that result points to, unless that is nil.
func (s pythonSession) call(result any, request ...string) error {
	if err := json.NewEncoder(s.requests).Encode(request); err != nil {
		return err
	}
	response := struct {
		Result any
		Error  string
		Absent bool
	}{Result: result}
	if err := s.responses.Decode(&response); err != nil {
		return err
	}
	if response.Error != "" {
		return frontEndError(response.Error, response.Absent)
	}
	return nil
}

func (s pythonSession) Get(_ context.Context, tag, key string) (value string, err error) {
	err = s.call(&value, "get", tag, key)
	return value, err
}

func (s pythonSession) List(_ context.Context, tag string) (sizes map[string]int, err error) {
	err = s.call(&sizes, "list", tag)
	return sizes, err
}

func (s pythonSession) Put(_ context.Context, key, value string) error {
	return s.call(nil, "put", key, value)
}

func (s pythonSession) Delete(_ context.Context, key string) error { return s.call(nil, "delete", key) }
func (s pythonSession) Flush(context.Context) error                { return s.call(nil, "flush") }

func (s pythonSession) Tag(_ context.Context, name string) (id string, err error) {
	err = s.call(&id, "tag", name)
	return id, err
}

func (s pythonSession) DeleteTag(_ context.Context, name string) error {
	return s.call(nil, "delete_tag", name)
}

func (s pythonSession) Close() error {
	// Closing waits for the client's uploads, which fails if it is fenced or its token is revoked.
	err := s.call(nil, "close")
	return errors.Join(err, s.requests.Close(), s.cmd.Wait(), s.Session.Close())
}
