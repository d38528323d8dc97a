package health

import (
	"cmp"
	"fmt"

	"github.com/kvd-io/kvd/client/admin"
)

const replaceDrive = "check the kernel log and replace the drive, or remove its --disk-cache-dir"

// driveRemedies is keyed by CacheDrive.fault.
var driveRemedies = map[string]string{
	"stalled": "thaw or remount its file system, or " + replaceDrive,
	"slow":    "stop other work on the drive, or move --disk-cache-dir to a faster one",
	"full":    "delete other files from its volume, or move --disk-cache-dir to a volume of its own",
	"failing": "make sure that the directory is writable, or " + replaceDrive,
}

// checkDrives reports the cache drives that a node has taken out of use.
func (c *checker) checkDrives(n admin.NodeReport, subject string) {
	for _, d := range n.Status.GetCacheDrives() {
		if d.GetFault() == "" {
			continue
		}
		c.add(Degraded, CacheDrive, []uint64{n.NodeID}, fmt.Sprintf(
			"%s serves reads without its cache drive %s, which is %s (%s) and returns to use by itself once it works; %s",
			subject, d.GetDir(), d.GetFault(), d.GetCause(), cmp.Or(driveRemedies[d.GetFault()], replaceDrive)))
	}
}
