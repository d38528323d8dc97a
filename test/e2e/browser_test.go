//go:build e2e

package e2e

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// browser drives one tab of headless Chromium over the DevTools protocol.
type browser struct {
	t        testing.TB
	commands *os.File
	replies  *os.File
	reader   *bufio.Reader
	session  string
	lastID   int
}

type object = map[string]any

// needProgram skips the test unless a program is installed.
func needProgram(t testing.TB, name, debianPackage string) string {
	path, err := exec.LookPath(name)
	if err != nil {
		t.Skipf("%s is not installed (apt-get install %s)", name, debianPackage)
	}
	return path
}

// startHelper starts cmd and kills it and its children when the test ends.
func startHelper(t testing.TB, cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		_ = cmd.Wait()
	})
}

// newBrowser starts $KVD_CHROMIUM, or else chromium.
func newBrowser(t testing.TB) *browser {
	cmd := exec.Command(needProgram(t, cmp.Or(os.Getenv("KVD_CHROMIUM"), "chromium"), "chromium"),
		"--headless", "--remote-debugging-pipe", "--user-data-dir="+tempDir(t), "--ignore-certificate-errors",
		"--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
		"--disable-component-update", "--disable-sync", "--hide-scrollbars", "about:blank")
	if os.Geteuid() == 0 {
		cmd.Args = append(cmd.Args, "--no-sandbox")
	}
	pipe := func() (r, w *os.File) {
		r, w, err := os.Pipe()
		require.NoError(t, err)
		t.Cleanup(func() { _, _ = r.Close(), w.Close() })
		return r, w
	}
	in, commands := pipe()
	replies, out := pipe()
	cmd.ExtraFiles = []*os.File{in, out}
	startHelper(t, cmd)

	b := &browser{t: t, commands: commands, replies: replies, reader: bufio.NewReader(replies)}
	target := b.call("Target.createTarget", object{"url": "about:blank"}).TargetID
	b.session = b.call("Target.attachToTarget", object{"targetId": target, "flatten": true}).SessionID
	b.call("Runtime.enable", object{})
	b.call("Log.enable", object{})
	b.resize(1280)
	return b
}

// devToolsResult is the response to a Chrome DevTools command. It has the fields of every command
// that these tests send.
type devToolsResult struct {
	TargetID, SessionID string
	Data                []byte
	Result              struct{ Value any }
}

// call runs a DevTools command. It fails the test if the page has thrown an exception or violated
// its content security policy. Any request to another host violates that policy.
func (b *browser) call(method string, params object) devToolsResult {
	b.t.Helper()
	b.lastID++
	command, err := json.Marshal(object{"id": b.lastID, "sessionId": b.session, "method": method, "params": params})
	require.NoError(b.t, err)
	_, err = b.commands.Write(append(command, 0))
	require.NoError(b.t, err)
	require.NoError(b.t, b.replies.SetReadDeadline(time.Now().Add(startTimeout)))
	for {
		raw, err := b.reader.ReadBytes(0)
		require.NoError(b.t, err, method)
		var message struct {
			ID     int
			Method string
			Params struct{ Entry struct{ Source string } }
			Result devToolsResult
			Error  any
		}
		require.NoError(b.t, json.Unmarshal(raw[:len(raw)-1], &message))
		if message.Error != nil || message.Method == "Runtime.exceptionThrown" || message.Params.Entry.Source == "security" {
			b.t.Fatalf("%s: %s", method, raw)
		}
		if message.ID == b.lastID {
			return message.Result
		}
	}
}

func (b *browser) open(url string) { b.call("Page.navigate", object{"url": url}) }

func (b *browser) resize(width int) {
	b.call("Emulation.setDeviceMetricsOverride",
		object{"width": width, "height": 720, "deviceScaleFactor": 1.5, "mobile": false})
}

func (b *browser) eval(script string) any {
	return b.call("Runtime.evaluate", object{"expression": script, "returnByValue": true}).Result.Value
}

// text returns the text of the visible elements that match a selector.
func (b *browser) text(selector string) string {
	text, _ := b.eval(fmt.Sprintf(
		`[...document.querySelectorAll(%q)].filter(e => e.checkVisibility()).map(e => e.innerText).join("\n")`,
		selector)).(string)
	return text
}

// await waits until a visible element that matches the selector contains the given text.
func (b *browser) await(selector, want string) {
	b.t.Helper()
	await(b.t, fmt.Sprintf("%s shows %q", selector, want), func() error {
		if text := b.text(selector); text != "" && strings.Contains(text, want) {
			return nil
		}
		<-time.After(200 * time.Millisecond) // poll slowly: each check forces a page layout
		return fmt.Errorf("the page shows:\n%s", b.text("body"))
	})
}

// screenshot saves the page in artifacts/screenshots.
func (b *browser) screenshot(name string) {
	dir := filepath.Join(moduleRoot, "artifacts", "screenshots")
	require.NoError(b.t, os.MkdirAll(dir, 0o755))
	png := b.call("Page.captureScreenshot", object{"captureBeyondViewport": true}).Data
	require.NoError(b.t, os.WriteFile(filepath.Join(dir, name+".png"), png, 0o644))
}
