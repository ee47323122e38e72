// The address of a view: `#/clients?node=n1`. Ids and topics are query values, so any text is safe there.

export function href(path, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  return `#/${path}${query.size ? `?${query}` : ""}`;
}

export function currentRoute() {
  const [, path, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash);
  return { path, params: Object.fromEntries(new URLSearchParams(query)) };
}

/** Changes the parameters of the open view and its address, without a navigation. */
export function remember(params, changes) {
  Object.assign(params, changes);
  history.replaceState(null, "", href(currentRoute().path, params));
}
