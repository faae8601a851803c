/** Helpers for the views of both drivers. */

/** Makes one view for each object, since ORMs compare connections. A view is its own view. */
export function memoized<T extends object>(make: (original: T) => T): (original: T) => T {
  const views = new WeakMap<T, T>();
  return (original) => {
    const view = views.get(original) ?? make(original);
    views.set(original, view).set(view, view);
    return view;
  };
}

/** Returns a copy of a module in which `members` replace its exports. */
export function moduleWith<T extends object>(module: T, members: object): T {
  const copy = Object.defineProperties({ ...module }, Object.getOwnPropertyDescriptors(members));
  return 'default' in module
    ? Object.defineProperty(copy, 'default', { value: copy, enumerable: false })
    : copy;
}
