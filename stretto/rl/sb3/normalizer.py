"""Shares the running statistics of ``VecNormalize`` among agents."""

from __future__ import annotations

import torch
from stable_baselines3.common.running_mean_std import RunningMeanStd
from stable_baselines3.common.vec_env import VecNormalize
from torch import nn

from stretto.rl.running_statistics import RunningStatistics


class NormalizerStatistics(nn.Module):
    """The statistics of observations and returns as model buffers, which agents average."""

    def __init__(self, env: VecNormalize) -> None:
        super().__init__()
        self._env = env
        self.parts = [RunningStatistics(own.mean.shape) for own in self._own]
        for number, part in enumerate(self.parts):
            self.add_module(f"{number}", part)
        self.read()

    @property
    def _own(self) -> list[RunningMeanStd]:
        return _statistics_of(self._env)

    def follow(self, env: VecNormalize) -> bool:
        """Share the statistics of ``env`` from now on, if they have the same shapes. Returns whether they have."""
        fits = [own.mean.shape for own in _statistics_of(env)] == [part.total.shape for part in self.parts]
        if fits:
            self._env = env
        return fits

    def read(self) -> None:
        """Take over what this agent's environments have returned."""
        for part, own in zip(self.parts, self._own, strict=True):
            part.set(torch.as_tensor(own.mean), torch.as_tensor(own.var), own.count)

    def write(self) -> None:
        """Normalize with the statistics of all agents from now on."""
        for part, own in zip(self.parts, self._own, strict=True):
            own.mean, own.var, own.count = part.mean.numpy(), part.variance.numpy(), float(part.count)


def _statistics_of(env: VecNormalize) -> list[RunningMeanStd]:
    """Return the statistics in an environment; there are none of observations that are not normalized."""
    observed = getattr(env, "obs_rms", None)
    several = [observed[key] for key in sorted(observed)] if isinstance(observed, dict) else [observed]
    return [one for one in (*several, env.ret_rms) if one is not None]
