// Refuses drivers that are older than the tested ones. go.mod cannot, since it requires no driver.

package lockd

import (
	"cmp"
	"database/sql/driver"
	"fmt"
	"reflect"
	"runtime/debug"
	"slices"
	"sync"
)

const pqModule = "github.com/lib/pq"

// lowestVersions omits pgx, which is supported from 5.0.0, and go-redis, whose older versions do
// not compile with [FencedRedis].
var lowestVersions = map[string]string{
	pqModule:                         "v1.10.0",
	"github.com/go-sql-driver/mysql": "v1.5.0",
}

var outdatedModules = sync.OnceValue(func() map[string]error {
	outdated := map[string]error{}
	build, _ := debug.ReadBuildInfo()
	for _, module := range cmp.Or(build, new(debug.BuildInfo)).Deps {
		module = cmp.Or(module.Replace, module)
		lowest, ok := lowestVersions[module.Path]
		if ok && slices.Compare(versionNumbers(module.Version), versionNumbers(lowest)) < 0 {
			const text = "%s %s is older than %s, the lowest supported version: run `go get %[1]s@latest`"
			outdated[module.Path] = errorf(ErrInvalid, text, module.Path, module.Version, lowest)
		}
	}
	return outdated
})

// checkVersion accepts a driver behind a wrapper, whose module is unknown.
func checkVersion(d driver.Driver) error { return outdatedModules()[packageOf(d)] }

func versionNumbers(version string) []int {
	numbers := make([]int, 3)
	fmt.Sscanf(version, "v%d.%d.%d", &numbers[0], &numbers[1], &numbers[2])
	return numbers
}

// packageOf returns the path of the package that defines a value's type.
func packageOf(value any) string {
	if target := reflect.Indirect(reflect.ValueOf(value)); target.IsValid() {
		return target.Type().PkgPath()
	}
	return ""
}
