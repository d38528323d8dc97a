package catalog

import (
	"regexp"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

// maxTags limits the tags of one URL.
const maxTags = 1000

var tagName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// CheckTagName returns an error unless name is valid for a tag.
func CheckTagName(name string) error {
	if !tagName.MatchString(name) || index.IsRevisionID(name) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_TAG,
			"invalid tag name %.80q: use 1 to 64 letters, digits and .-_ "+
				"that start with a letter or digit and do not look like a revision ID", name)
	}
	return nil
}

// Containing returns the cache namespaces whose origins contain a URL. Any of their catalogs can have
// its tags and revisions.
func Containing(namespaces []*kvdv1.NamespaceInfo, url string) []*kvdv1.NamespaceInfo {
	return slices.DeleteFunc(slices.Clone(namespaces), func(ns *kvdv1.NamespaceInfo) bool {
		return ns.GetOrigin() == "" || !strings.HasPrefix(url, ns.GetOrigin())
	})
}

// Tag returns the tag that a URL has under a name, or nil.
func (c Catalog) Tag(url, name string) *kvdv1.Tag {
	for _, t := range c.Tags {
		if t.Url == url && t.Name == name {
			return t
		}
	}
	return nil
}

// AddTag adds a tag, whose revision must be in the catalog, unless it exists. Tags do not move.
func (c Catalog) AddTag(tag *kvdv1.Tag) error {
	if existing := c.Tag(tag.Url, tag.Name); existing != nil {
		if existing.Revision == tag.Revision {
			return nil
		}
		return rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
			"tag %s already names revision %s", tag.Name, existing.Revision)
	}
	others := slices.DeleteFunc(slices.Clone(c.Tags), func(t *kvdv1.Tag) bool { return t.Url != tag.Url })
	if len(others) >= maxTags {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"%s has reached its limit of %d tags; run kvctl tag %s --delete NAME",
			tag.Url, maxTags, shellword.Quote(tag.Url))
	}
	c.Tags = append(c.Tags, tag)
	return nil
}

// DeleteTag removes a tag. It leaves one that has been made again for another revision, so it is safe
// to repeat.
func (c Catalog) DeleteTag(tag *kvdv1.Tag) {
	c.Tags = slices.DeleteFunc(c.Tags, func(t *kvdv1.Tag) bool {
		return t.Url == tag.Url && t.Name == tag.Name && t.Revision == tag.Revision
	})
}

// Tagged returns a catalog with only those of c's revisions that have a tag. It shares them with c.
func (c Catalog) Tagged() Catalog {
	tagged := c.taggedIDs()
	revisions := slices.DeleteFunc(slices.Clone(c.Revisions), func(r *kvdv1.Revision) bool { return !tagged[r.Id] })
	return Catalog{&kvdv1.Catalog{Revisions: revisions}}
}

func (c Catalog) taggedIDs() map[string]bool {
	ids := map[string]bool{}
	for _, t := range c.Tags {
		ids[t.Revision] = true
	}
	return ids
}
