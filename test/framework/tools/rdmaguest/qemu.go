//go:build linux

package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// guestConfig configures one boot of the guest.
type guestConfig struct {
	job
	MemoryMiB int
	Copies    []copySpec
	Kernel    *kernel
	// Counted runs the guest on one emulated CPU and derives its clock from the number of
	// instructions executed, so that timings do not depend on the host's load.
	Counted bool
}

type copySpec struct{ From, To string }

// These host programs and libraries are copied into every guest.
var (
	requiredTools = []string{"ip", "rdma"}
	optionalTools = []string{
		"ib_read_lat", "ib_read_bw", "ib_write_lat", "ib_write_bw", "ib_atomic_lat",
		"ibv_devinfo", "ibv_devices", "ibv_rc_pingpong", "rping",
	}
	// These libraries are loaded with dlopen, so ELF dependencies do not list them.
	openedLibs = []string{"libibverbs.so.1", "librdmacm.so.1", "libgcc_s.so.1"}
)

// writeRoot writes the guest's root file system.
func (c *guestConfig) writeRoot(w io.Writer) error {
	a := newArchive(w)
	for _, d := range []string{
		"usr/bin", "usr/sbin", "usr/lib", "usr/lib64", "etc", "proc", "sys", "dev", "tmp", "run", "root", jobDir, "busybox",
	} {
		a.dir(d)
	}
	for _, d := range []string{"bin", "sbin", "lib", "lib64"} {
		a.symlink(d, "usr/"+d)
	}
	a.char("dev/console", 0o600, 5, 1)
	a.char("dev/null", 0o666, 1, 3)
	a.text("etc/passwd", 0o644, "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n")
	a.text("etc/group", 0o644, "root:x:0:\nnogroup:x:65534:\n")
	a.text("etc/hosts", 0o644, "127.0.0.1 localhost\n")
	a.text("etc/nsswitch.conf", 0o644, "passwd: files\ngroup: files\nhosts: files\n")

	self, err := os.Executable()
	if err != nil {
		return err
	}
	if err := addWithLibs(a, self, selfFile); err != nil {
		return err
	}
	a.symlink("init", strings.TrimPrefix(selfFile, "/"))
	if err := c.addTools(a); err != nil {
		return err
	}
	for _, m := range c.Kernel.Modules {
		name := "/modules/" + filepath.Base(m)
		if err := addFile(a, m, name); err != nil {
			return err
		}
		c.Modules = append(c.Modules, name)
	}
	for _, cp := range c.Copies {
		if err := addTree(a, cp.From, cp.To); err != nil {
			return fmt.Errorf("copy %s to the guest: %w", cp.From, err)
		}
	}
	b, err := json.Marshal(c.job)
	if err != nil {
		return err
	}
	a.text(jobFile, 0o644, string(b))
	return a.close()
}

func (c *guestConfig) addTools(a *archive) error {
	for _, tool := range requiredTools {
		file, err := find(tool)
		if err != nil {
			return err
		}
		if err := addWithLibs(a, file, "/usr/sbin/"+tool); err != nil {
			return err
		}
	}
	for _, tool := range optionalTools {
		if file, err := find(tool); err == nil {
			if err := addWithLibs(a, file, "/usr/bin/"+tool); err != nil {
				return err
			}
		}
	}
	for _, lib := range openedLibs {
		file := filepath.Join(guestLibDir, lib)
		if err := addWithLibs(a, file, file); err != nil {
			return err
		}
	}
	// Add the libibverbs provider configuration and libraries.
	for _, pattern := range []string{"/etc/libibverbs.d/rxe.driver", "/etc/libibverbs.d/siw.driver", guestLibDir +
		"/libibverbs/librxe-rdmav*.so", guestLibDir + "/libibverbs/libsiw-rdmav*.so"} {
		files, err := filepath.Glob(pattern)
		if err != nil {
			return err
		}
		if len(files) == 0 {
			return fmt.Errorf("no file matches %s; install ibverbs-providers", pattern)
		}
		for _, f := range files {
			if err := addWithLibs(a, f, f); err != nil {
				return err
			}
		}
	}
	busybox, err := find("busybox")
	if err != nil {
		return err
	}
	if err := addWithLibs(a, busybox, "/busybox/busybox"); err != nil {
		return err
	}
	list, err := exec.Command(busybox, "--list").Output()
	if err != nil {
		return fmt.Errorf("busybox --list: %w", err)
	}
	for applet := range strings.Lines(string(list)) {
		// /busybox comes last in PATH so that its ip command does not shadow the one from iproute2.
		a.symlink("/busybox/"+strings.TrimSpace(applet), "busybox")
	}
	a.symlink("/usr/bin/sh", "/busybox/busybox")
	return a.err
}

// errNoExit indicates that the guest crashed or hung.
var errNoExit = errors.New("rdmaguest: the guest crashed or hung")

// boot runs the job in a new guest and returns the program's exit code.
func (c *guestConfig) boot(ctx context.Context, stdout, stderr io.Writer) (int, error) {
	dir, err := os.MkdirTemp("", "rdmaguest-")
	if err != nil {
		return 0, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	initrd := filepath.Join(dir, "initrd")
	if err := c.writeRootFile(initrd); err != nil {
		return 0, err
	}
	st, err := os.Stat(initrd)
	if err != nil {
		return 0, err
	}
	// Unpacking the initramfs temporarily needs twice its size in memory.
	if need := int(2*st.Size()>>20) + 256; need > c.MemoryMiB {
		return 0, fmt.Errorf("%d MiB of guest memory is too little for a %d MiB initramfs; set --mem to at least %d",
			c.MemoryMiB, st.Size()>>20, need)
	}
	socket := filepath.Join(dir, "port")
	l, err := net.Listen("unix", socket)
	if err != nil {
		return 0, err
	}
	defer func() { _ = l.Close() }()

	// The guest enforces Timeout itself. This deadline catches a hung guest.
	ctx, cancel := context.WithTimeout(ctx, c.Timeout+time.Minute)
	defer cancel()
	console := filepath.Join(dir, "console")
	qemu := exec.CommandContext(ctx, "qemu-system-x86_64", c.qemuArgs(initrd, socket, console)...)
	var qemuOut bytes.Buffer
	qemu.Stdout, qemu.Stderr = &qemuOut, &qemuOut
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := qemu.Start(); err != nil {
		return 0, err
	}
	ended := make(chan error, 1)
	go func() {
		ended <- qemu.Wait()
		_ = l.Close() // Unblock Accept if QEMU never connected.
	}()
	code, err := c.relayOutput(l, stdout, stderr)
	if err != nil {
		_ = qemu.Process.Kill()
	}
	<-ended
	var fromGuest guestError
	if err != nil && !errors.As(err, &fromGuest) {
		text, _ := os.ReadFile(console)
		err = fmt.Errorf("%w: %w (%v)\n--- QEMU:\n%s--- end of the guest's console:\n%s",
			errNoExit, err, ctx.Err(), qemuOut.String(), tail(string(text), 40))
	}
	return code, err
}

func (c *guestConfig) writeRootFile(name string) error {
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	w := bufio.NewWriterSize(f, 1<<20)
	if err := c.writeRoot(w); err != nil {
		return errors.Join(err, f.Close())
	}
	return errors.Join(w.Flush(), f.Close())
}

func (c *guestConfig) qemuArgs(initrd, socket, console string) []string {
	accel := accel()
	cpu := "max"
	cpus := "2"
	counted := []string(nil)
	if c.Counted {
		cpus = "1"
		// With sleep=off, an idle guest's clock jumps to the next timer.
		accel = "tcg,thread=single"
		counted = []string{"-icount", "shift=1,sleep=off,align=off"}
	}
	if accel != "kvm" {
		// Disable these CPU features because they make memcpy use REP MOVSB, which QEMU emulates
		// one byte at a time.
		cpu += ",-erms,-fsrm"
	}
	return append([]string{
		"-machine", "q35", "-accel", accel, "-cpu", cpu,
		"-smp", cpus, "-m", strconv.Itoa(c.MemoryMiB),
		"-nodefaults", "-display", "none", "-no-reboot",
		"-kernel", c.Kernel.Image, "-initrd", initrd,
		"-append", "console=ttyS0 quiet panic=-1 mitigations=off maxcpus=1 " + clockArgs(),
		"-serial", "file:" + console,
		"-device", "virtio-serial-pci",
		"-chardev", "socket,id=port,path=" + socket,
		"-device", "virtserialport,chardev=port,name=" + portName,
	}, counted...)
}

// accel returns the QEMU accelerator: KVM if it is usable, otherwise software emulation.
func accel() string {
	cpuinfo, err := os.ReadFile("/proc/cpuinfo")
	if err != nil || !supportsKVM(cpuinfo) {
		return "tcg,thread=multi"
	}
	f, err := os.OpenFile("/dev/kvm", os.O_RDWR, 0)
	if err != nil {
		return "tcg,thread=multi"
	}
	_ = f.Close()
	return "kvm"
}

// supportsKVM reports whether the CPU has virtualization extensions. Some VMs expose /dev/kvm
// without them, and guests then fail to boot.
func supportsKVM(cpuinfo []byte) bool {
	for line := range bytes.Lines(cpuinfo) {
		if name, flags, ok := bytes.Cut(line, []byte(":")); ok && string(bytes.TrimSpace(name)) == "flags" {
			for f := range bytes.FieldsSeq(flags) {
				if string(f) == "vmx" || string(f) == "svm" {
					return true
				}
			}
			return false
		}
	}
	return false
}

// clockArgs returns kernel arguments that select the TSC clock source if the host's TSC is stable.
// Otherwise the guest uses an emulated timer, which takes microseconds to read.
func clockArgs() string {
	b, err := os.ReadFile("/proc/cpuinfo")
	if err != nil || !bytes.Contains(b, []byte(" constant_tsc")) || !bytes.Contains(b, []byte(" nonstop_tsc")) {
		return ""
	}
	return "tsc=reliable clocksource=tsc "
}

func (c *guestConfig) relayOutput(l net.Listener, stdout, stderr io.Writer) (int, error) {
	conn, err := l.Accept()
	if err != nil {
		return 0, errors.New("QEMU exited before starting the guest")
	}
	defer func() { _ = conn.Close() }()
	r := receiver{stdout: stdout, stderr: stderr}
	return r.receive(conn)
}
