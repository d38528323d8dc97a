package plugin

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/frontend/mount"
)

// The kubelet adds these to a volume's attributes, and overwrites any that a pod has set itself.
const (
	kubeletPrefix   = "csi.storage.k8s.io/"
	podNamespaceKey = kubeletPrefix + "pod.namespace"
	accountKey      = kubeletPrefix + "serviceAccount.name"
	tokensKey       = kubeletPrefix + "serviceAccount.tokens"
)

// namespaceName also keeps a URL from the mounter, which would open it with its own rights. The plugin
// resolves a volume's URL to a namespace first.
var namespaceName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,62}$`)

// A token identifies a pod's service account. Its JSON form is the kubelet's.
type token struct {
	Text    string    `json:"token"`
	Expires time.Time `json:"expirationTimestamp"`
}

// A volume is what a pod has at one target path.
type volume struct {
	Target  string `json:"target"`
	Account string `json:"account"` // NAMESPACE/NAME
	Token   token  `json:"token"`
	// Client is set for a directory of credentials. Other volumes have a Spec.
	Client bool     `json:"client,omitempty"`
	Spec   ipc.Spec `json:"spec,omitzero"`
	// URL, if set, stands for the namespace and prefix of a Spec that has not been resolved yet. Writable
	// asks for a writable namespace for it.
	URL      string `json:"-"`
	Writable bool   `json:"-"`
	// ID names the mount, which several volumes may share, or the directory of credentials.
	ID string `json:"id"`
}

// parseRequest returns the volume that a request asks for. It has no ID, and its revision may be a tag.
func parseRequest(req *csi.NodePublishVolumeRequest, audience string) (volume, error) {
	attributes := req.GetVolumeContext()
	capability := req.GetVolumeCapability()
	switch {
	case req.GetVolumeId() == "" || !filepath.IsAbs(req.GetTargetPath()) || capability == nil:
		return volume{}, errors.New("a volume ID, an absolute target path and a capability are required")
	case capability.GetBlock() != nil:
		return volume{}, errors.New("kvd has no block volumes; set volumeMode to Filesystem")
	case len(capability.GetMount().GetMountFlags()) > 0:
		return volume{}, errors.New("kvd takes no mountOptions; remove them, and use readOnly and volumeAttributes")
	case attributes[podNamespaceKey] == "" || attributes[accountKey] == "":
		return volume{}, errors.New("the kubelet has not named the pod; set podInfoOnMount in the CSIDriver")
	}
	v := volume{
		Target:  filepath.Clean(req.GetTargetPath()),
		Account: attributes[podNamespaceKey] + "/" + attributes[accountKey],
	}
	var tokens map[string]token
	if text := cmp.Or(req.GetSecrets()[tokensKey], attributes[tokensKey]); text != "" {
		if json.Unmarshal([]byte(text), &tokens) != nil {
			return volume{}, errors.New("the kubelet has sent malformed tokens")
		}
	}
	v.Token = tokens[audience]
	if err := v.setAttributes(attributes); err != nil {
		return volume{}, err
	}
	// A container's mount is read-only only if the kubelet asks for that: subPath and runc 1.2 both clear the
	// flag of a bind mount. A pod could then replace a node's socket, or plant a link where the plugin writes.
	// A mount of files is safe, because its file system is read-only too.
	if v.Client && !req.GetReadonly() {
		return volume{}, errors.New(`the attribute "client" needs a read-only volume; set readOnly: true on the volume`)
	}
	switch capability.GetAccessMode().GetMode() {
	case csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY, csi.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY:
		v.Spec.ReadOnly = true
	default:
		v.Spec.ReadOnly = req.GetReadonly() || v.Spec.Revision != ""
	}
	return v, nil
}

func (v *volume) setAttributes(attributes map[string]string) error {
	switches := map[string]*bool{"writable": &v.Writable, "client": &v.Client, "skipInvalid": &v.Spec.SkipInvalid}
	for _, name := range slices.Sorted(maps.Keys(attributes)) {
		switch value := attributes[name]; {
		case strings.HasPrefix(name, kubeletPrefix):
		case name == "url":
			url, err := objecturl.ParseDir(value)
			if err != nil {
				return fmt.Errorf(`the attribute "url": %w`, err)
			}
			v.URL = url
		case switches[name] != nil:
			on, err := parse.Bool(value)
			if err != nil {
				return fmt.Errorf("the attribute %q is %s: %w", name, parse.Quote(value), err)
			}
			*switches[name] = on
		case name == "namespace":
			v.Spec.Namespace = value
		case name == "prefix":
			v.Spec.Prefix = strings.TrimLeft(strings.TrimRight(value, "/")+"/", "/")
		case name == "revision" && value == "":
			return errors.New(`the attribute "revision" is empty; name a tag or an ID, or remove it to follow changes`)
		case name == "revision":
			v.Spec.Revision = value
		case name == "fileMode":
			mode, err := mount.ParseFileMode(value)
			if err != nil {
				return fmt.Errorf(`the attribute "fileMode" is %.100q: %w`, value, err)
			}
			v.Spec.FileMode = mode
		default:
			return fmt.Errorf("unknown attribute %q; use url and writable, or namespace and prefix, with revision, "+
				"skipInvalid and fileMode; or client", name)
		}
	}
	switch spec := v.Spec; {
	case v.Client && (spec != ipc.Spec{} || v.URL != "" || v.Writable):
		return errors.New(`the attribute "client" takes no others; use a second volume for the files`)
	case v.Client:
	case v.URL != "" && (spec.Namespace != "" || spec.Prefix != ""):
		return errors.New(`the attribute "url" takes the place of "namespace" and "prefix"; remove those`)
	case v.Writable && (v.URL == "" || spec.Revision != ""):
		return errors.New(`the attribute "writable" needs "url", and cannot be combined with "revision"`)
	case v.URL != "":
	case spec.Namespace == "":
		return errors.New(`the attribute "url" is missing; set it to one such as s3://bucket/prefix`)
	case !namespaceName.MatchString(spec.Namespace):
		return fmt.Errorf(`invalid namespace %.100q; use a name from kvctl namespace ls, or the attribute "url"`,
			spec.Namespace)
	case strings.Contains(spec.Prefix, "//"), strings.Contains("/"+spec.Prefix, "/../"),
		len(spec.Prefix) > kvd.MaxKeySize:
		return fmt.Errorf("invalid prefix %.100q; use a directory within the namespace, such as train/images", spec.Prefix)
	}
	return nil
}
