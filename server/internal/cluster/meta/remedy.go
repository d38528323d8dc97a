package meta

import (
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/shellword"
)

// maxRepeatedGrants limits how many of a token's other grants a message spells out.
const maxRepeatedGrants = 8

// SpellingRemedy returns the first remedy for the holder of t, which may be nil, if t has no rights at all on
// a URL or a named namespace. The holder has then most likely mistyped the name, or has named none and so
// reached the default namespace. The result ends where the next remedy can begin.
//
// The remedy lists t's own grants. It does not depend on which namespaces exist, because t may not know that.
func (t *Token) SpellingRemedy(scope string) string {
	if t == nil || len(t.Record.GetInfo().GetGrants()) == 0 {
		return ""
	}
	var scopes []string
	for _, g := range t.Record.GetInfo().GetGrants() {
		scopes = append(scopes, g.GetNamespace())
	}
	if more := len(scopes) - maxRepeatedGrants; more > 0 {
		scopes = append(scopes[:maxRepeatedGrants], fmt.Sprintf("and %d more", more))
	}
	granted := strings.Join(scopes, ", ")
	if scope == DefaultNamespace {
		return "name a URL or a namespace (-n in kvctl); you have grants on " + granted +
			"; if you meant the default namespace, "
	}
	return "check the spelling; you have grants on " + granted + "; if the spelling is right, "
}

// GrantRemedy says how the holder of t, which may be nil, can get rights on a URL or a named
// namespace without losing any others.
//
// A service account is granted them. The grants of other tokens are fixed, so that a secret never
// comes to allow more than when it was handed out. Those are replaced.
func (t *Token) GrantRemedy(scope string, want Right) string {
	if t == nil {
		return "ask an operator for a token"
	}
	info := t.Record.GetInfo()
	var others []string
	for _, g := range info.GetGrants() {
		if g.GetNamespace() == scope {
			want |= rightsOf(g)
		} else {
			others = append(others, " --grant "+formatGrant(g.GetNamespace(), rightsOf(g)))
		}
	}
	grant := formatGrant(scope, want)
	if t.IsAccount() {
		return fmt.Sprintf("ask an operator to add %s to the chart's grants, or if it has none, "+
			"to run: kvctl grant %s %[1]s", grant, t.Name())
	}
	// Names are unique, and the old token is in use until the new one has replaced it.
	remedy := fmt.Sprintf("ask an operator to replace the token, and then to revoke it: kvctl token create %.50s-%.4s",
		t.Name(), t.ID())
	if expires := info.GetExpiresUnixMs(); expires != 0 {
		// Asking for one grant must not prolong the others.
		left := max(time.Until(time.UnixMilli(expires)).Round(time.Minute), time.Minute)
		remedy += fmt.Sprintf(" --expires %v", left)
	}
	remedy += " --grant " + grant
	if len(others) > maxRepeatedGrants {
		return fmt.Sprintf("%s; add the %d other grants from kvctl token ls", remedy, len(others))
	}
	return remedy + strings.Join(others, "")
}

// formatGrant returns a grant as an argument of kvctl.
func formatGrant(scope string, rights Right) string {
	names := rights.String()
	switch {
	case rights&RightAdmin != 0:
		names = RightAdmin.String()
	case rights == RightRead|RightWrite:
		names = "read,write"
	}
	return shellword.Quote(scope + ":" + names)
}
