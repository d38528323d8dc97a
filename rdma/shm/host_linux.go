package shm

import (
	"os"
	"strings"
)

// HostID identifies the running kernel and this process's mount and PID namespaces. It is empty if
// /proc is unavailable. Processes on the same kernel can connect across namespaces if they share
// the socket directory.
func HostID() string {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	id := strings.TrimSpace(string(boot))
	for _, ns := range []string{"mnt", "pid"} {
		link, err := os.Readlink("/proc/self/ns/" + ns)
		if err != nil {
			link = ns + ":?"
		}
		id += "/" + link
	}
	return id
}

// sameKernel reports whether two host IDs refer to the same running kernel.
func sameKernel(a, b string) bool {
	a, _, _ = strings.Cut(a, "/")
	b, _, _ = strings.Cut(b, "/")
	return a != "" && a == b
}

// sameMounts reports whether two host IDs refer to the same mount namespace.
func sameMounts(a, b string) bool {
	as := strings.Split(a, "/")
	bs := strings.Split(b, "/")
	return len(as) == 3 && len(bs) == 3 && as[1] == bs[1] && !strings.HasSuffix(as[1], "?")
}
