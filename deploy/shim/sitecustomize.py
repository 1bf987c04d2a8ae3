"""Redirects unmodified programs that were written for Azure's public cloud to Trainyard's schedulers.

    PYTHONPATH=deploy/shim BATCHAI_URL=https://HOST:PORT python3 program.py

Python runs a file with this name at startup. Without BATCHAI_URL this file does nothing.

Requests for a share or container go to the schedulers if they know its name, and otherwise to Azure as before. Storage account keys do not
authenticate with Trainyard, so these requests use the token in BATCHAI_TOKEN, or else the token with which the program signed in earlier.
"""
import os

# Azure's hosts, and the path below BATCHAI_URL that serves each one.
HOSTS = {
    'management.azure.com': '',
    'login.microsoftonline.com': '/adfs',
    'login.windows.net': '/adfs',
}
# Each storage account has its own host: ACCOUNT.file.core.windows.net. The values are the path and the `restype` of a top-level resource.
STORAGE = {
    'file.core.windows.net': ('/batchai/storage/file/', 'share'),
    'blob.core.windows.net': ('/batchai/storage/blob/', 'container'),
}


def redirect(front, token):
    """Redirects every request for these hosts to the schedulers. All Azure libraries use `requests`."""
    import warnings
    from urllib.parse import urlsplit

    from requests import Session

    send = Session.request
    signed_in = {'token': token and 'Bearer ' + token}
    known = {}  # Whether the schedulers know a share or container, by its path.

    def is_known(session, address, word):
        if not signed_in['token']:
            message = f'{address}: not looked up with the schedulers, because the program has not signed in yet; set BATCHAI_TOKEN'
            warnings.warn(message, stacklevel=1)
            return False
        found = known.get(address)  # Another thread may clear the cache at any time.
        if found is None:
            headers = {'Authorization': signed_in['token']}
            answer = send(session, 'GET', front + address, params={'restype': word}, headers=headers)
            found = answer.status_code != 404
            if answer.ok or not found:
                known[address] = found  # Other errors may be temporary, so they are not cached.
        return found

    def request(self, method, url, *args, **kwargs):
        parts = urlsplit(url)
        host = parts.hostname or ''
        account, _, service = host.partition('.')
        path = HOSTS.get(host)
        signs_in = path is not None
        if service in STORAGE:
            path, word = STORAGE[service]
            path += account
            share = parts.path.split('/')[1] if parts.path else ''
            if share and is_known(self, path + '/' + share, word):
                kwargs['headers'] = dict(kwargs.get('headers') or {}, Authorization=signed_in['token'])
            else:
                path = None
        if path is not None:
            query = '?' + parts.query if parts.query else ''
            url = front + path + parts.path + query
        answer = send(self, method, url, *args, **kwargs)
        if signs_in:
            if method.upper() != 'GET':
                known.clear()  # A new workspace may bind more.
            if not token:
                signed_in['token'] = answer.request.headers.get('Authorization') or signed_in['token']
                if answer.ok and parts.path.endswith('/oauth2/token'):
                    signed_in['token'] = 'Bearer ' + answer.json()['access_token']
        return answer

    Session.request = request


if os.environ.get('BATCHAI_URL'):
    try:
        redirect(os.environ['BATCHAI_URL'].rstrip('/'), os.environ.get('BATCHAI_TOKEN'))
    except ImportError:
        pass  # Without `requests`, no Azure library is installed either.
