"""Django's own cache backend, django-redis, and the channel layer of Channels."""

import asyncio

from channels.layers import get_channel_layer
from django.conf import settings
from django.core.cache import caches
from produce import URL, report

settings.configure(
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL},
        "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL},
    },
    CHANNEL_LAYERS={
        "default": {"BACKEND": "channels_redis.core.RedisChannelLayer", "CONFIG": {"hosts": [URL]}}
    },
)
loop = asyncio.new_event_loop()


def use_cache(name, number):
    cache = caches[name]
    values = {f"{name}:{number}:{index}": index for index in range(8)}
    cache.set_many(values, timeout=600)
    assert cache.get_many(list(values)) == values, name

    if name == "django-redis":
        cache.delete_pattern(f"{name}:{number}:*", itersize=1000)
    else:
        cache.delete_many(list(values))
    assert cache.get_many(list(values)) == {}, name


async def use_channels(number):
    layer = get_channel_layer()
    group = f"room-{number}"
    channels = [await layer.new_channel(), *(f"member-{number}-{index}" for index in range(3))]
    for channel in channels:
        await layer.group_add(group, channel)

    message = {"type": "chat", "number": number}
    await layer.group_send(group, message)
    for channel in channels:
        assert await asyncio.wait_for(layer.receive(channel), 30) == message
        await layer.group_discard(group, channel)


def send(number):
    for name in settings.CACHES:
        use_cache(name, number)
    loop.run_until_complete(use_channels(number))
    report("done", number)
