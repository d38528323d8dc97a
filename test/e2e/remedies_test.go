//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The tests in this file take commands from error messages and guides, give them to a shell, and
// check that saving works afterwards.

// The guides' examples use these URLs.
const (
	grantURL = "s3://my-bucket"
	jobURL   = grantURL + "/runs/run-42"
)

// A site is a bucket, and a cluster that serves it.
type site struct {
	*cluster
	t       *testing.T
	origin  *s3test.Server
	bucket  *s3test.Memory
	workDir string
}

func newSite(t *testing.T, cfg devcluster.Config) *site {
	s := &site{t: t, bucket: &s3test.Memory{}, workDir: tempDir(t)}
	s.origin = s3test.Start(map[string]s3test.Bucket{"my-bucket": s.bucket})
	t.Cleanup(s.origin.Close)
	s.startCluster(cfg)
	return s
}

func (s *site) startCluster(cfg devcluster.Config) {
	cfg.Shards = 1
	cfg.Args = append(cfg.Args, "--store="+s.origin.BucketURL("my-bucket"))
	s.cluster = newCluster(s.t, cfg)
}

// A user runs commands at a site, with a token.
type user struct {
	*site
	secret string
}

func (s *site) operator() user { return user{s, s.rootToken()} }

func (s *site) newTeam(name, url string) user {
	file, _ := s.token(s.t, name, url+":read,write")
	return user{s, readFile(s.t, file)}
}

func (u user) try(line string) result {
	u.t.Helper()
	env := append(u.env(), u.creds.Env(u.secret)...)
	env = append(env, "PATH="+filepath.Dir(kvctlBin)+":"+os.Getenv("PATH"))
	return command{bin: "env", args: []string{"-C", u.workDir, "sh", "-ec", line}, env: env}.run(u.t)
}

func (u user) run(line string) string {
	u.t.Helper()
	r := u.try(line)
	require.Zero(u.t, r.code, "%s: %s", line, r.text())
	return r.text()
}

// fail returns the message of a command that must fail.
func (u user) fail(line string) string {
	u.t.Helper()
	r := u.try(line)
	require.NotZero(u.t, r.code, "%s: %s", line, r.text())
	return r.stderr
}

// follow runs the command that pattern finds in a text, with values for its placeholders.
func (u user) follow(text, pattern string) {
	u.t.Helper()
	u.run(strings.NewReplacer("SIZE", "1GiB", "URL", jobURL, "$BUCKET", grantURL).Replace(u.find(text, pattern)))
}

func (u user) openWriter(url, transport string) *core.Client {
	return u.dial(u.t, func(cfg *core.Config) {
		cfg.Token, cfg.Namespace, cfg.Writable, cfg.Transport = u.secret, url, true, transport
	})
}

func (s *site) find(text, pattern string) string {
	s.t.Helper()
	require.Regexp(s.t, pattern, text)
	return regexp.MustCompile(pattern).FindString(text)
}

func (s *site) guide(name string) string {
	return readFile(s.t, filepath.Join(moduleRoot, "docs", name))
}

// awaitReason returns the text of a reason, once health reports it.
func (s *site) awaitReason(code health.Code) string {
	s.t.Helper()
	for deadline := time.Now().Add(replaceHoldersAfter + waitTimeout); ; time.Sleep(500 * time.Millisecond) {
		report, _ := s.health(s.t)
		for _, r := range report.Reasons {
			if r.Code == code {
				return r.Text
			}
		}
		require.True(s.t, time.Now().Before(deadline), "health lacks %s: %v", code, report.Reasons)
	}
}

// save writes a small file of the job, and returns a function that checks that the bucket has it.
func (u user) save(name string) (requireUploaded func()) {
	u.t.Helper()
	u.run(fmt.Sprintf("kvctl -n %s put %s weights", jobURL, name))
	return func() {
		u.t.Helper()
		_, ok := u.bucket.Get("runs/run-42/" + name)
		require.True(u.t, ok, "the bucket lacks %s", name)
	}
}

const (
	flushCommand       = `kvctl (-n \S+ flush|flush '?s3:[^\s;,]+)`
	raiseCommand       = `kvctl namespace set \S+ --[a-z-]+ SIZE`
	acknowledgeCommand = `kvctl resolve \S+ --acknowledge`
)

func TestRemedyForADenial(t *testing.T) {
	s := newSite(t, devcluster.Config{Nodes: 1})
	team := s.newTeam("team", grantURL+"/runs")
	for _, line := range []string{"kvctl put '" + grantURL + "/my data/a' 1", "kvctl ls"} {
		create := s.find(team.fail(line), `kvctl token create [^;\n]+`)
		team.secret = strings.TrimSpace(succeeded(t, s.operator().try(create)).stdout)
		team.run(line)
	}
	team.save("with-the-first-grant")

	outsider := s.newTeam("outsider", grantURL+"/runs")
	grant := s.find(outsider.fail("kvctl put greeting x"), `default:read,write`)
	created := s.operator().try("kvctl token create writer --grant " + grant)
	outsider.secret = strings.TrimSpace(succeeded(t, created).stdout)
	outsider.run("kvctl put greeting x")
}

// The likely remedy for a wrong name comes before those that need an operator, and a token cannot tell a
// namespace that it may not use from one that does not exist.
func TestRemedyForAWrongName(t *testing.T) {
	s := newSite(t, devcluster.Config{Nodes: 1})
	operator := s.operator()
	operator.run("kvctl namespace create vision && kvctl namespace create hidden")
	team := s.newTeam("team", "vision")
	for line, want := range map[string]string{
		"kvctl -n vison get k":           `check the spelling; you have grants on vision; .*kvctl token create`,
		"kvctl get k":                    `name a URL or a namespace \(-n in kvctl\); .*vision.*kvctl token create`,
		"kvctl ls s3://my-bucket/visoin": `check the spelling; you have grants on vision; .*kvctl token create`,
		"kvctl ls s3://my-buckte/data":   `check the spelling of the URL; .*--store`,
	} {
		require.Regexp(t, `^[^;]*; `+want, team.fail(line), line)
	}
	absent := team.fail("kvctl -n absent get k")
	require.Equal(t, strings.ReplaceAll(absent, "absent", "hidden"), team.fail("kvctl -n hidden get k"))
	require.NotContains(t, team.fail("kvctl namespace rotate-keys vision"), "spelling", "the name is right")

	require.Regexp(t, `^[^;]*; check the spelling with kvctl namespace ls`, operator.fail("kvctl -n vison get k"))
	require.Contains(t, operator.fail("kvctl get k"), "not found in namespace default")
}

func TestRemediesForLimits(t *testing.T) {
	testutil.Slow(t)
	s := newSite(t, devcluster.Config{Nodes: 1})
	operator, team := s.operator(), s.newTeam("team", grantURL)
	job := team.openWriter(jobURL, kvd.TransportAuto)
	files := 0
	put := func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		files++
		_, err := job.Put(ctx, fmt.Append(nil, "shard-", files), make([]byte, 900<<10))
		return err
	}
	// reach sets a low limit, and returns the error of the write that reaches it.
	reach := func(limit string) (message string) {
		operator.run("kvctl namespace set " + grantURL + " " + limit + " 2MiB")
		await(t, "a write to reach the limit", func() error {
			err := put(2 * time.Second)
			if !errors.Is(err, kvd.ErrDirtyLimit) && !errors.Is(err, kvd.ErrQuotaExceeded) {
				return fmt.Errorf("its result is %w", err)
			}
			message = err.Error()
			return nil
		})
		return message
	}
	s.origin.SetFaults(s3test.Faults{Failure: s3test.Stall})

	operator.follow(reach("--dirty-limit"), raiseCommand)
	require.NoError(t, put(waitTimeout))

	reach("--dirty-limit")
	operator.follow(s.guide("reference/uploads.md"), `kvctl namespace set \S+ --dirty-limit \w+`)
	require.NoError(t, put(waitTimeout))

	reach("--dirty-limit")
	waiting := make(chan error, 1)
	go func() { waiting <- put(startTimeout) }()
	operator.follow(s.awaitReason(health.WritersWaiting), raiseCommand)
	require.NoError(t, <-waiting)

	operator.follow(reach("--storage-quota"), raiseCommand)
	require.NoError(t, put(waitTimeout))

	s.origin.SetFaults(s3test.Faults{})
	team.follow(s.guide("using/troubleshooting.md"), `kvctl flush URL`)
}

func TestRemediesForTheBucket(t *testing.T) {
	testutil.Slow(t)
	s := newSite(t, devcluster.Config{Nodes: 1})
	operator, team := s.operator(), s.newTeam("team", grantURL)
	guide := s.guide("reference/uploads.md")
	team.run("echo weights >model.pt")
	team.follow(s.guide("using/checkpoints.md"), `kvctl -n \$BUCKET\S+ put .*`)
	team.follow(s.guide("using/checkpoints.md"), `kvctl flush \$BUCKET\S+`)
	operator.follow(guide, `kvctl namespace set \S+ --rollback-after \w+`)

	// Uploads resume by themselves once the bucket permits them, or has room.
	for name, fault := range map[string]s3test.Faults{"denied": {ReadOnly: true}, "full": {Full: true}} {
		s.origin.SetFaults(fault)
		requireUploaded := team.save(name)
		team.fail("kvctl flush " + jobURL)
		s.origin.SetFaults(s3test.Faults{})
		team.follow(guide, `kvctl flush URL`)
		requireUploaded()
	}

	// Commands that would leave dirty files behind say how to upload them.
	drop := "kvctl namespace drop --yes " + grantURL
	for name, advise := range map[string]func() string{
		"backup": func() string { return operator.run("kvctl backup kvd.kvdbak") },
		"drop":   func() string { return operator.fail(drop) },
	} {
		s.origin.SetFaults(s3test.Faults{ReadOnly: true})
		requireUploaded := team.save(name)
		advice := advise()
		s.origin.SetFaults(s3test.Faults{})
		operator.follow(advice, flushCommand)
		requireUploaded()
	}
	operator.run(drop)
}

// Nodes recreate a mark in a bucket, but not in a directory.
func TestRemedyForAMissingMark(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	s := newSite(t, devcluster.Config{Nodes: 1, Args: []string{"--store=file://" + dir}})
	url := "file://" + dir + "/runs"
	team := s.newTeam("team", url)
	save := fmt.Sprintf("kvctl put %s/run-42/model.pt weights", url)
	team.run(save)
	team.run("find " + dir + " -path '*/.kvd-namespaces/*' -delete")

	var failure result
	testutil.Eventually(t, "the node to miss the mark", func() bool {
		failure = team.try(save)
		return failure.code != 0
	})
	mark := s.find(failure.stderr, `does not see [^\s,]+`)
	team.run("touch " + filepath.Join(dir, "runs", strings.TrimPrefix(mark, "does not see ")))
	team.run(save)
}

func TestSaveAfterRestore(t *testing.T) {
	testutil.Slow(t)
	s := newSite(t, devcluster.Config{Nodes: 1})
	operator, team := s.operator(), s.newTeam("team", grantURL+"/runs")
	guide := s.guide("operating/failures.md")
	operator.run("kvctl namespace create named --origin s3://my-bucket/named --writable")
	team.save("before")
	team.run("kvctl flush " + jobURL)
	operator.follow(guide, `kvctl backup \S+\.kvdbak`)
	require.NoError(t, s.Kill())

	s.startCluster(devcluster.Config{Nodes: 1})
	operator.follow(guide, `kvctl restore --dry-run \S+\.kvdbak`)
	// A restore does not need the bucket.
	s.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	operator.follow(guide, `kvctl restore \S+\.kvdbak`)
	s.origin.SetFaults(s3test.Faults{})

	requireUploaded := team.save("after")
	team.follow(team.fail("kvctl flush "+jobURL), acknowledgeCommand)
	team.run("kvctl flush " + jobURL)
	requireUploaded()

	operator.run("kvctl -n named put model.pt weights")
	operator.follow(operator.fail("kvctl -n named flush"), acknowledgeCommand)
	operator.run("kvctl -n named flush")
}
