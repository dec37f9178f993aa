// Requests to the instances of a web application.
const ports = process.env.WEB_PORTS.split(',');

export const instances = [1, 2, 3];

// The answer's JSON; anything but success is thrown.
export async function request(instance, token, method, path, body) {
  const response = await fetch(`http://127.0.0.1:${ports[instance - 1]}${path}`, {
    method,
    headers: { 'content-type': 'application/json', ...(token && { authorization: `Bearer ${token}` }) },
    body: body && JSON.stringify(body),
    signal: AbortSignal.timeout(60_000),
  });
  const text = await response.text();
  if (!response.ok) throw new Error(`${response.status} for ${method} ${path.split('?')[0]}: ${text}`);
  return JSON.parse(text);
}
